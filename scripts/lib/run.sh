#!/usr/bin/env bash
# Runs the benchmark or study it is invoked as. The commands in scripts/bench and scripts/reproduce link to this file.
set -euo pipefail
name=${0##*/}
folder=$(cd "$(dirname "$0")" && pwd)
cd "$folder/../.."
source scripts/lib/environment.sh
case $name in
budget) environment bench,dev ;; # with the tests' cameras and fleets
inference | pictures | training) environment bench ;;
camera | chaos | cluster | histories | load | page | speed | versions) environment dev ;;
flower | merge | private)
    environment demo
    flower
    ;;
fedavg)
    environment demo
    flower with-torch
    ;;
targets)
    environment demo
    converters
    ;;
portability)
    environment bench
    cpu_converters
    ;;
*) environment demo ;;
esac
return_to_caller
export PYTHONPATH="$ROOT/scripts/lib"
if [ "${folder##*/}" = reproduce ]; then
    exec "$PYTHON" -P -m reproduce "$name" "$@"
fi
case $name in
adopt | claims | demo | idle | labels | ladder | load | page | photographs | robust | speed) ;;
*) export OMP_NUM_THREADS=1 ;; # what is measured uses one thread, or several processes share the cores
esac
exec "$PYTHON" -P -m bench "$name" "$@"
