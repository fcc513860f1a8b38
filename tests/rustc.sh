#!/usr/bin/env bash
# A RUSTC_WRAPPER that compiles test programs without optimization, which takes longer than most of them run. The
# libraries that they link stay optimized. A Cargo profile cannot distinguish a package's library from its tests.
case " $* " in
    *" --test "*) exec "$@" -Copt-level=0 ;;
    *) exec "$@" ;;
esac
