#!/bin/sh
# Prints the major version and the program folder of a supported PostgreSQL server, or nothing if none is installed.
# TEST_POSTGRES names the folder, or is "none". Otherwise the usual folders are searched, and then the PATH, which may
# have links to only some of the programs.

accept() {
  [ -x "$1/postgres" ] && [ -x "$1/initdb" ] || return 0
  major=$("$1/postgres" --version | sed -n 's/^postgres (PostgreSQL) \([0-9]*\).*/\1/p')
  case $major in 14 | 15 | 16 | 17 | 18)
    echo "$major $1"
    exit 0
    ;;
  esac
}

case ${TEST_POSTGRES:-} in
  "") ;;
  none) exit 0 ;;
  *)
    case $TEST_POSTGRES in /*) accept "$TEST_POSTGRES" ;; esac
    echo "TEST_POSTGRES=$TEST_POSTGRES has no PostgreSQL 14 to 18; hint: give the absolute path of the folder with initdb" >&2
    exit 1
    ;;
esac

IFS=:
for folder in /usr/lib/postgresql/*/bin /usr/pgsql-*/bin /usr/libexec/postgresql* /usr/local/pgsql/bin \
  /opt/homebrew/opt/postgresql*/bin /usr/local/opt/postgresql*/bin /Applications/Postgres.app/Contents/Versions/*/bin $PATH; do
  accept "$folder"
done
