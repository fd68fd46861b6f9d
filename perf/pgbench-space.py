#!/usr/bin/env python3
"""Reports the space that each snapshot takes under pgbench.

PostgreSQL runs on ext4, over a loop device, nbdfuse and one lvol of addax-engine. Every snapshot follows the same number of
transactions and a checkpoint. Needs root, nbdfuse and Debian's postgresql.
"""

import argparse
import contextlib
import json
import os
import shutil
import socket
import subprocess
import tempfile
import time
import zlib
from pathlib import Path

LAYOUT = {"cluster_sz": 128 << 10, "addax_journal_pages": 512}
VOLUME_MIB = 1024
BLOCK_BYTES = 4096
TIMEOUT_S = 600


def run(*command, **options):
    subprocess.run(command, check=True, stdout=subprocess.DEVNULL, timeout=TIMEOUT_S, **options)


def start(cleanup, path, *command):
    """Starts a process, and waits until it has created `path`."""
    process = subprocess.Popen(command)
    cleanup.callback(process.wait, TIMEOUT_S)
    cleanup.callback(process.terminate)
    deadline = time.monotonic() + TIMEOUT_S
    while not path.exists():
        if process.poll() is not None or time.monotonic() > deadline:
            raise SystemExit(f"{command[0]} has not created {path}")
        time.sleep(0.1)


def call(path, method, **params):
    with socket.socket(socket.AF_UNIX) as connection:
        connection.settimeout(TIMEOUT_S)
        connection.connect(str(path))
        request = {"jsonrpc": "2.0", "id": 1, "method": method} | ({"params": params} if params else {})
        connection.sendall(json.dumps(request).encode())
        response = {}
        received = b""
        while not response and (chunk := connection.recv(1 << 16)):
            received += chunk
            with contextlib.suppress(ValueError):
                response = json.loads(received)
    if "result" not in response:
        raise SystemExit(f"{method} failed: {received.decode()}")
    return response["result"]


def checksums(image):
    with open(image, "rb", buffering=1 << 20) as file:
        return [zlib.crc32(block) for block in iter(lambda: file.read(BLOCK_BYTES), b"")]


def measure(args, cleanup):
    """Prints a row for each snapshot. `cleanup` undoes the setup."""
    directory = Path(tempfile.mkdtemp(prefix="addax-pgbench-", dir=args.dir))
    cleanup.callback(shutil.rmtree, directory)
    directory.chmod(0o755)
    disk = directory / "disk"
    rpc = directory / "rpc"
    nbd = directory / "nbd"
    fuse = directory / "fuse"
    mount = directory / "mount"
    image = fuse / "nbd"
    fuse.mkdir()
    mount.mkdir()
    disk.touch()
    os.truncate(disk, (args.snapshots + 2) * VOLUME_MIB << 20)

    start(cleanup, rpc, args.engine, "-m", "0x1", "-r", rpc, "--no-huge", "--log-level", "ERROR")
    call(rpc, "framework_wait_init")
    call(rpc, "bdev_uring_create", name="disk", filename=str(disk), block_size=BLOCK_BYTES)
    call(rpc, "bdev_lvol_create_lvstore", bdev_name="disk", lvs_name="store", **LAYOUT)
    call(rpc, "bdev_lvol_create", lvs_name="store", lvol_name="data", size_in_mib=VOLUME_MIB, thin_provision=True)
    call(rpc, "addax_nbd_add_export", address=str(nbd), bdev_name="store/data")
    start(cleanup, directory / "pid", "nbdfuse", "--pidfile", directory / "pid", image, "--unix", nbd)
    # A loop device can keep the file open for a moment after it is unmounted.
    cleanup.callback(run, "umount", "--lazy", fuse)
    # The export accepts only whole blocks, which the loop device guarantees.
    attach = ["losetup", "--find", "--show", f"--sector-size={BLOCK_BYTES}", image]
    loop = subprocess.check_output(attach, text=True, timeout=TIMEOUT_S).strip()
    cleanup.callback(run, "losetup", "--detach", loop)
    run("mkfs.ext4", "-q", "-F", "-b", str(BLOCK_BYTES), "-E", "lazy_itable_init=0,lazy_journal_init=0", loop)
    run("mount", loop, mount)
    cleanup.callback(run, "umount", mount)
    shutil.chown(mount, "postgres")

    def postgres(program, *arguments):
        environment = {"PGHOST": str(mount), "PGDATA": str(mount / "data"), "PATH": os.defpath}
        run(args.programs / program, *arguments, user="postgres", cwd=mount, env=environment)

    def snapshot(number):
        """Returns the allocated bytes of the disk, and the checksums of the snapshot's blocks."""
        postgres("psql", "-c", "CHECKPOINT")
        run("fsfreeze", "--freeze", mount)
        try:
            call(rpc, "bdev_lvol_snapshot", lvol_name="store/data", snapshot_name=f"snapshot-{number}")
            [store] = call(rpc, "bdev_lvol_get_lvstores", lvs_name="store")
            return (store["total_data_clusters"] - store["free_clusters"]) * store["cluster_size"], checksums(image)
        finally:
            run("fsfreeze", "--unfreeze", mount)

    postgres("initdb", "--auth=trust", "--no-locale", "--no-sync")
    # Autovacuum depends on timing, so it would give two runs different writes.
    settings = f"-h '' -k {mount} -c max_wal_size=128MB -c autovacuum=off"
    postgres("pg_ctl", "start", "--log", mount / "log", "--options", settings)
    cleanup.callback(postgres, "pg_ctl", "stop", "--mode=immediate")
    postgres("pgbench", "--initialize", "--quiet", f"--scale={args.scale}")
    allocated, blocks = snapshot(0)
    for number in range(1, args.snapshots + 1):
        postgres("pgbench", "--no-vacuum", f"--transactions={args.transactions}", f"--random-seed={number}")
        old_allocated = allocated
        old_blocks = blocks
        allocated, blocks = snapshot(number)
        changed = sum(old != new for old, new in zip(old_blocks, blocks)) * BLOCK_BYTES / 2**20
        space = (allocated - old_allocated) / 2**20
        print(f"| {number} | {changed:.1f} | {space:.1f} | {space / changed:.1f} |", flush=True)


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.ArgumentDefaultsHelpFormatter)
    parser.add_argument("--engine", default="target/release/addax-engine", help="the addax-engine binary")
    parser.add_argument("--dir", default="/var/tmp", help="directory for the disk file")
    parser.add_argument("--scale", type=int, default=20, help="scale factor of pgbench; up to 40 fits into the volume")
    parser.add_argument("--transactions", type=int, default=1000, help="transactions between two snapshots")
    parser.add_argument("--snapshots", type=int, default=3, help="number of snapshots to measure")
    args = parser.parse_args()
    args.programs = max(Path("/usr/lib/postgresql").glob("*/bin"), default=None)
    if os.geteuid() != 0 or not args.programs or not shutil.which("nbdfuse"):
        parser.error("run this script as root, and install Debian's postgresql and libnbd-bin")
    print("| Snapshot | Changed (MiB) | Space (MiB) | Space per changed byte |\n|--:|--:|--:|--:|")
    with contextlib.ExitStack() as cleanup:
        measure(args, cleanup)


if __name__ == "__main__":
    main()
