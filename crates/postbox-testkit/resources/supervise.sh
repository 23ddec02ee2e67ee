# Usage: supervise.sh FOLDER COMMAND.. Runs one server for a parent process, which holds the other end of stdin. When
# stdin closes for any reason, the script kills the server and removes its folder.
# It reads one command per line. "start" prints the pid, and "end SIGNAL" prints the exit code. "kill" is like
# "end KILL", but also kills and awaits the server's children: PostgreSQL cannot start while one holds its shared memory.
folder=$1
shift
pid=
PATH=$PATH:/usr/sbin   # Debian has servers there, but not on an ordinary user's PATH
trap : HUP INT TERM    # a signal ends `read` below, and with it the server; a trap is not inherited, "ignore" is

if [ -d /proc/self/task ]; then
  children() { cat "/proc/$pid/task/$pid/children" 2>/dev/null; }
  state() { cut -d ' ' -f 3 "/proc/$1/stat" 2>/dev/null; }
else # macOS
  children() { [ -z "$pid" ] || pgrep -P "$pid"; }
  state() { ps -o state= -p "$1"; }
fi
gone() { case $(state "$1") in "" | Z* | X*) ;; *) false ;; esac }
end() {
  [ -n "$pid" ] || return 0
  kill -s "$@" $pid 2>/dev/null
  wait "$pid"
  code=$?
  pid=
}

while read -r verb signal; do
  case $verb in
    start) "$@" </dev/null >>"$folder/log" 2>&1 & pid=$!; echo "$pid" ;;
    end) end "$signal"; echo "$code" ;;
    kill)
      killed=$(children)
      end KILL $killed
      for child in $killed; do until gone "$child"; do sleep 0.01; done; done
      echo "$code" ;;
  esac
done
end KILL $(children)
# A killed PostgreSQL leaves a System V segment, whose id is in its lock file. The kernel has only 4,096 of them.
segment=$(awk 'NR == 7 { print $2 }' "$folder/data/postmaster.pid" 2>/dev/null)
[ -z "$segment" ] || ipcrm -m "$segment" 2>/dev/null
# Children of a killed server may still write for a moment.
n=0
until rm -rf "$folder" 2>/dev/null || [ $n -ge 50 ]; do n=$((n + 1)); sleep 0.1; done
