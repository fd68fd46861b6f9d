"""Runs spdk_top and iostat.py against an engine. Arguments: SPDK tree, RPC socket, free TCP port."""

import json
import os
import pty
import select
import subprocess
import sys

tree, socket, port = sys.argv[1:]
NQN = "nqn.2026-11.io.addax:volume:tools"
DELAY_US = 2000
DEPTH = 4


def script(name, *args):
    return subprocess.check_output([sys.executable, f"{tree}/scripts/{name}", *args], text=True)


def rpc(command):
    return script("rpc.py", "-s", socket, *command.split())


def iostat():
    header, row = script("iostat.py", "-s", socket, "-d", "-x", "-b", "D").strip().splitlines()
    return dict(zip(header.split(), row.split()))


rpc("bdev_null_create N 16 4096")
rpc(f"bdev_delay_create -b N -d D -r {DELAY_US} -t {DELAY_US} -w {DELAY_US} -n {DELAY_US}")
rpc("nvmf_create_transport -t TCP")
rpc(f"nvmf_create_subsystem -a {NQN}")
rpc(f"nvmf_subsystem_add_ns {NQN} D")
rpc(f"nvmf_subsystem_add_listener -t TCP -a 127.0.0.1 -s {port} {NQN}")
rpc("bdev_wait_for_examine")
rpc("bdev_set_qd_sampling_period D 1000")
target = f"trtype:TCP adrfam:IPv4 traddr:127.0.0.1 trsvcid:{port} subnqn:{NQN}"
load = f"--no-huge -s 256 -q {DEPTH} -o 4096 -w randwrite -t 2".split()
subprocess.check_call([f"{tree}/build/bin/spdk_nvme_perf", "-r", target, *load])
(counters,) = (bdev for bdev in json.loads(rpc("bdev_get_iostat"))["bdevs"] if bdev["name"] == "D")
writes = counters["num_write_ops"]
assert writes > 0, counters

row = iostat()
assert float(row["KB_wrtn"]) == 4 * writes and 1 <= float(row["aqu-sz"]) <= DEPTH, row
rpc("bdev_reset_iostat")
assert float(iostat()["KB_wrtn"]) == 0

# spdk_top exits with status 0 even if it cannot decode a response, so only its screen shows whether it works.
terminal, device = pty.openpty()
environment = dict(os.environ, TERM="linux", LINES="40", COLUMNS="200")
command = [f"{tree}/build/bin/spdk_top", "-r", socket]
top = subprocess.Popen(command, stdin=device, stdout=device, stderr=device, env=environment)
try:
    # The keys open the tab of the cores, and then the details of the first core.
    for keys, expected in [(b"", b"nvmf_tgt_poll_group_000"), (b"3", b"Intr"), (b"\n", b"app_thread")]:
        os.write(terminal, keys)
        screen = b""
        while expected not in screen:
            assert select.select([terminal], [], [], 60)[0], (expected, screen)
            screen += os.read(terminal, 65536)
            assert b"ERROR" not in screen, screen
finally:
    top.kill()
    top.wait()
