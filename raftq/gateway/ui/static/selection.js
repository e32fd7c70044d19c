// Updates an element around the text that is selected in it. Replacing a selected node would clear the selection.

export function isSelected(node) {
  const selection = getSelection();
  return !selection.isCollapsed && selection.getRangeAt(0).intersectsNode(node);
}

// Whether `fresh` has the selected text of `old` too.
export function canMerge(old, fresh) {
  return old.nodeName === fresh?.nodeName && old.nodeValue === fresh.nodeValue && keptAt(old, fresh) !== undefined;
}

// Makes `old` equal to `fresh`, and leaves its selected nodes in place. Requires `canMerge`.
export function merge(old, fresh) {
  if (old.isEqualNode(fresh)) return;
  const [kept, start] = [selectedChildren(old), keptAt(old, fresh)];
  const [outdated, children] = [[...old.childNodes].filter((child) => !kept.includes(child)), [...fresh.childNodes]];
  kept.forEach((child, index) => merge(child, children[start + index]));
  old.prepend(...children.slice(0, start));
  old.append(...children.slice(start + kept.length));
  for (const child of outdated) child.remove();
  for (const name of old.getAttributeNames()) if (!fresh.hasAttribute(name)) old.removeAttribute(name);
  for (const { name, value } of fresh.attributes) old.setAttribute(name, value);
}

function selectedChildren(node) {
  return [...node.childNodes].filter(isSelected);
}

// Where the selected children of `old` are among those of `fresh`: where they were, or else wherever they have moved.
function keptAt(old, fresh) {
  const kept = selectedChildren(old);
  const starts = new Set([Math.max([...old.childNodes].indexOf(kept[0]), 0), ...fresh.childNodes.keys()]);
  return [...starts].find((start) => kept.every((child, index) => canMerge(child, fresh.childNodes[start + index])));
}
