// Refreshes the elements marked data-live, submits each form once, and copies text.

import { updateCharts } from "./charts.js";
import { canMerge, isSelected, merge } from "./selection.js";

const REFRESH_MS = 2000;
const TIMEOUT_MS = 30_000;
const STALE_MS = 10_000;
const BUSY = "form[aria-busy]";
const stale = document.getElementById("stale");
const pause = document.getElementById("pause");
let paused = false;
let updated = new Date();

// An overview may have chosen its subscription. Refreshes keep that one, which the buttons act on.
function liveUrl() {
  const url = new URL(location.href);
  const subscription = document.querySelector("[data-subscription]")?.dataset.subscription;
  if (subscription) url.searchParams.set("subscription", subscription);
  return url;
}

async function refresh() {
  if (!document.querySelector("[data-live]")) return; // As after a job's end.
  const response = await fetch(liveUrl(), { signal: AbortSignal.timeout(TIMEOUT_MS) });
  if (response.redirected) return location.assign(response.url); // The session has ended.
  const page = new DOMParser().parseFromString(await response.text(), "text/html");
  if (!response.ok) throw new Error(page.getElementById("error")?.textContent ?? `HTTP ${response.status}`);
  if (paused) return;
  labelCells(page);
  const results = [...document.querySelectorAll("[data-live]")].map((old) => replace(old, page.getElementById(old.id)));
  updateCharts();
  if (results.every(Boolean)) updated = new Date();
  showStale(Date.now() - updated > STALE_MS ? "updates wait while text is selected." : "");
}

function showStale(reason) {
  const text = reason && `These figures are from ${updated.toLocaleTimeString("en-GB")}: ${reason}`;
  if (stale.textContent !== text) stale.textContent = text;
  stale.hidden = !reason;
  document.body.classList.toggle("stale", Boolean(reason));
}

// Keeps the selection, the keyboard focus and the horizontal scroll position of tables.
// Returns false if the update must wait: the mouse button is down, or the selected text itself has changed.
function replace(old, fresh) {
  if (!fresh || old.isEqualNode(fresh) || old.querySelector(BUSY)) return true;
  if (old.matches(":active") || (isSelected(old) && !canMerge(old, fresh))) return false;
  const cards = (root) => [root, ...root.querySelectorAll(".card")];
  const scrolled = cards(old).map((card) => card.scrollLeft);
  const focused = old.contains(document.activeElement) && document.activeElement.href;
  if (isSelected(old)) merge(old, fresh);
  else old.replaceWith(fresh);
  const shown = document.getElementById(old.id);
  cards(shown).forEach((card, index) => { card.scrollLeft = scrolled[index] ?? 0; });
  if (shown !== old) [...shown.querySelectorAll("a")].find((link) => link.href === focused)?.focus({ preventScroll: true });
  return true;
}

// On a phone, the rows of a wide table wrap, so each cell needs its column's heading. A table that sorts keeps its head.
function labelCells(root) {
  for (const table of root.querySelectorAll("table:has(th:nth-child(3)):not(:has(th a))")) {
    table.classList.add("stacked");
    for (const row of table.querySelectorAll("tbody tr")) {
      let column = 0;
      for (const cell of row.cells) {
        if (cell.colSpan === 1 && cell.textContent.trim()) cell.dataset.label = table.rows[0].cells[column].textContent;
        column += cell.colSpan;
      }
    }
  }
}

// A page that is costly to compute asks for a longer pause.
function schedulePoll() {
  const seconds = document.querySelector("[data-refresh-seconds]")?.dataset.refreshSeconds;
  setTimeout(poll, seconds ? 1000 * seconds : REFRESH_MS);
}

async function poll() {
  const slow = setTimeout(() => stale.hidden && showStale("the gateway is slow to respond."), STALE_MS - REFRESH_MS);
  try {
    if (!paused && !document.hidden) await refresh();
  } catch (error) {
    showStale(error instanceof TypeError || error instanceof DOMException ? "the gateway does not respond." : error.message);
  }
  clearTimeout(slow);
  schedulePoll();
}

// An error page makes way as soon as its address works again.
async function retry() {
  const response = await fetch(location.href, { signal: AbortSignal.timeout(TIMEOUT_MS) }).catch(() => null);
  if (response && response.status !== 503) location.reload();
  else setTimeout(retry, REFRESH_MS);
}

// Browsers offer navigator.clipboard only on HTTPS and localhost.
async function copy(button) {
  const input = button.previousElementSibling;
  input.select();
  let isCopied = true;
  try {
    await navigator.clipboard.writeText(input.value);
  } catch {
    isCopied = document.execCommand("copy");
  }
  button.textContent = isCopied ? "Copied" : "Press Ctrl+C";
  setTimeout(() => { button.textContent = "Copy"; }, 2000);
}

document.addEventListener("click", (event) => {
  if (event.target.matches("[data-copy]")) copy(event.target);
});

document.addEventListener("visibilitychange", () => {
  if (!pause.hidden && stale.hidden && Date.now() - updated > STALE_MS) showStale("updating.");
});

// The gateway could not send back a text that is too long for it to read.
function isTooLong(form) {
  const size = new URLSearchParams(new FormData(form)).toString().replaceAll("%0A", "%0D%0A").length;
  if (!(size > form.dataset.maxBytes)) return false;
  const field = [...form.elements].reduce((a, b) => (b.value.length > a.value.length ? b : a));
  field.setCustomValidity("This is too long for the dashboard. Shorten it, or use raftq send.");
  field.setAttribute("aria-invalid", "true");
  field.reportValidity();
  form.addEventListener("input", () => field.setCustomValidity(""), { once: true });
  return true;
}

// A second click would hide what came of the first.
document.addEventListener("submit", (event) => {
  const form = event.target;
  if (form.method !== "post") return;
  if (form.matches(BUSY) || isTooLong(form)) return event.preventDefault();
  form.setAttribute("aria-busy", "true");
  if (event.submitter) event.submitter.textContent = "Working…";
});

// The Back button can restore a page as it was left.
window.addEventListener("pageshow", (event) => {
  if (event.persisted && document.querySelector(BUSY)) location.reload();
});

pause.addEventListener("click", () => {
  paused = !paused;
  pause.textContent = paused ? "Resume updates" : "Pause updates";
  showStale(paused ? "updates are paused." : "updating.");
});

labelCells(document);
if (document.querySelector("[data-retry]")) setTimeout(retry, REFRESH_MS);
// The address of a refused form may not be a page.
if (document.querySelector("[data-live]") && !("refused" in document.body.dataset)) {
  pause.hidden = false;
  schedulePoll();
  updateCharts();
}
