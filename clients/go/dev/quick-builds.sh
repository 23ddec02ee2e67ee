# shellcheck shell=bash disable=SC2089,SC2090 # Go itself parses the quotes in GOFLAGS
# Makes Go compile much faster, by leaving out inlining and debug information. No test needs either.
# The build cache is only shared between equal flags, so source this file before every Go command of a test run.

# `tasks` restores these flags for the benchmarks. They are read only once, since scripts can be nested.
export DEFAULT_GOFLAGS=${DEFAULT_GOFLAGS-$(go env GOFLAGS)}
export CGO_ENABLED=0

GOFLAGS="$DEFAULT_GOFLAGS '-gcflags=all=-l -dwarf=false' '-ldflags=-s -w'"
# The linters spend much of their time in Go's runtime, so it keeps its inlining.
GOFLAGS+=" -gcflags=runtime=-dwarf=false -gcflags=internal/...=-dwarf=false"
# SQLite is the largest dependency, so it is not optimized at all.
GOFLAGS+=" '-gcflags=modernc.org/...=-N -l -dwarf=false'"
export GOFLAGS
