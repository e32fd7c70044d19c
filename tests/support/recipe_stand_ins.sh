# Stand-ins for what the machines of a test lack: sshd, a package index and systemd.
# ROOT is the machine's root directory, or empty in a namespace. PYTHON has raftq's dependencies.

scp() {
  local target=${!#} host
  host=${target#root@}
  cp "${@:1:$#-1}" "$HOME/../roots/${host%%:*}/${target#*:"$ROOT"}"
}

# The pip of `python3 -m venv DIR` installs a command that runs the code of the given checkout.
python3() {
  [[ "$1 $2" == "-m venv" ]]
  mkdir -p "$3/bin"
  cat > "$3/bin/pip" <<'END'
#!/bin/bash -e
package=$(realpath -e "${2%%[*}/raftq")
site=$(realpath "${0%/*}/..")
printf '#!/bin/bash\nPYTHONPATH=%q exec %q -P -m raftq "$@"\n' "${package%/*}:$site" "$PYTHON" > "${0%/*}/raftq"
chmod 755 "${0%/*}/raftq"
END
  chmod 755 "$3/bin/pip"
  # Each machine seems to have a kernel of its own, and a disk even if the test's directory is in memory.
  cat > "$3/sitecustomize.py" <<'END'
import os
from pathlib import Path

def read_bytes(path, read=Path.read_bytes):
    if str(path) == "/proc/sys/kernel/random/boot_id":
        return f"{os.uname().nodename} {__file__}".encode()
    if str(path) == "/proc/self/mountinfo":
        return read(path).replace(b" - tmpfs ", b" - ext4 ")
    return read(path)

Path.read_bytes = read_bytes
END
}

unit() { sed -n "s/^$2=//p" "$ROOT/etc/systemd/system/$1.service"; }

# Replaces its shell with one ExecStart line, in the unit's environment and no other.
exec_start() {
  local script=$(unit $1 Environment) user=$(unit $1 User) file become
  for file in $(unit $1 EnvironmentFile); do
    if [[ $file != -* || -e ${file#-} ]]; then script+=$'\n'". ${file#-}"; fi
  done
  for file in $(unit $1 StateDirectory); do
    install -d -m $(unit $1 StateDirectoryMode) -o $user "$ROOT/var/lib/$file"
  done
  [[ $ROOT ]] || become="setpriv --no-new-privs --clear-groups --reuid $user --regid $user"
  exec env -i -C "/$(unit $1 WorkingDirectory)" bash -aefc "$script"$'\n'"exec $become $2"
}

declare -A pids

start_unit() {
  local line
  if [[ $1 == *.timer ]]; then
    grep -q ^OnCalendar= "$ROOT/etc/systemd/system/$1"
  elif [[ $(unit $1 Type) == oneshot ]]; then
    while read -r line; do (exec_start $1 "$line" </dev/null); done < <(unit $1 ExecStart)
  else
    line=$(unit $1 ExecStart)
    exec_start $1 "$line" >>"$HOME/$1.log" 2>&1 &
    pids[$1]=$!
  fi
}

stop_unit() {
  if [[ $1 != *.timer ]]; then
    kill ${pids[$1]}
    wait ${pids[$1]} || (($? == 143)) # As for systemd, dying of SIGTERM is a clean exit.
    unset "pids[$1]"
  fi
}

systemctl() {
  local name
  case "$1 $2" in
    "enable --now") systemctl start "${@:3}" ;;
    "stop raftq-*") for name in "${!pids[@]}"; do [[ $name != $2 ]] || stop_unit $name; done ;;
    start\ * | stop\ *) for name in "${@:2}"; do $1_unit $name; done ;;
    restart\ *) stop_unit $2; start_unit $2 ;;
    try-restart\ *) for name in "${!pids[@]}"; do [[ $name != $2 ]] || systemctl restart $name; done ;;
    "daemon-reload ") ;; # Units are read at each start.
    "reload prometheus") ;; # The tests read its configuration themselves.
    *) false ;;
  esac
}

# Outside a namespace, accounts are only listed, and all files belong to the test's user.
if [[ $ROOT ]]; then
  systemd-sysusers() { awk '$1 == "u" { print $2 }' "$1" > "$ROOT/etc/accounts"; }

  systemd-tmpfiles() {
    local kind path mode _
    while read -r kind path mode _; do
      case $kind in
        d) mkdir -p -m $mode $path ;;
        f) touch $path; chmod $mode $path ;;
      esac
    done < "$2"
  }

  install() {
    local kept=()
    while (($#)); do
      if [[ $1 == -o ]]; then shift; grep -qx $1 "$ROOT/etc/accounts"; else kept+=("$1"); fi
      shift
    done
    command install "${kept[@]}"
  }
fi
