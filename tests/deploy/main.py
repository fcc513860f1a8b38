"""Runs the scenarios. Start it through run.sh, which gives it namespaces of its own."""

import os
import sys
import time
import traceback

import chart
import compose
import containers
import dockerfile
import host
import scripts
import values

SCENARIOS = {
    "values": values.check,
    "pgo": scripts.pgo,
    "publish": scripts.publish,
    "compose": compose.check,
    "single": chart.single,
    "cluster": chart.cluster,
    "scaling": chart.scaling,
    "secured": chart.secured,
    "restored": chart.restored,
    "podman-image": containers.image,
    "podman-readme": containers.readme,
    "podman-dockerfile": dockerfile.check,
    "podman-compose": containers.compose,
    "podman-pod": containers.pod,
    "podman-testcontainers": containers.testcontainers,
}


def main() -> int:
    names = sys.argv[1:] or [name for name in SCENARIOS if not name.startswith("podman")]
    if os.getpid() != 1 or not set(names) <= set(SCENARIOS):
        print(f"usage: tests/deploy/run.sh [{'|'.join(SCENARIOS)}]...", file=sys.stderr)
        return 2
    host.prepare()
    for name in names:
        started = time.monotonic()
        try:
            SCENARIOS[name]()
            assert not host.faults, host.faults
        except Exception:  # noqa: BLE001 - Any error is reported with the logs.
            for log in sorted(host.LOGS.glob(f"{name.partition('-')[0]}*")):
                print(f"--- {log}", *log.read_text().splitlines()[-12:], sep="\n")
            traceback.print_exc()
            print(f"deploy-{name} FAILED {time.monotonic() - started:.0f}")
            return 1
        print(f"deploy-{name} ok {time.monotonic() - started:.0f}")
    return 0


# The end of this process ends all others, so nothing waits for threads or clients.
os._exit(main())
