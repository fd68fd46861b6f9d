"""Attacks a relay, with this process in the role of the kernel. `userspace.sh relay` prepares the volume and /sys/class."""

import contextlib, ctypes, glob, json, os, pathlib, select, signal, socket, struct, subprocess, sys, time

HOST, ENDPOINT = sys.argv[1], json.loads(sys.argv[2])
RELAY = ("127.200.1.2", 4)
HOST_ID = b"i" * 16
UNPRIVILEGED, MPTCP = 65534, 262
BUSY = 0x181 << 1
IC_REQ = struct.pack("<BBBBI", 0, 0, 128, 0, 128).ljust(128, b"\0")
FLUSH = struct.pack("<BBBBIBBHI31xB24x", 4, 0, 72, 0, 72, 0, 0x40, 7, 1, 0x5A)
libc = ctypes.CDLL(None)


def run(command):
    subprocess.run(command, shell=True, check=True)


def command(fctype, dwords, data=b""):
    """Returns the capsule of a Fabrics command."""
    sgl = struct.pack("<QI3xB", 0, len(data), 0x01 if data else 0x5A)
    sqe = (struct.pack("<BBHI16x", 0x7F, 0x40, 7, fctype) + sgl + struct.pack(f"<{len(dwords)}I", *dwords)).ljust(64, b"\0")
    return struct.pack("<BBBBI", 4, 0, 72, 72 if data else 0, 72 + len(data)) + sqe + data


def connect_command(queue=0, controller_id=0xFFFF):
    fields = [HOST_ID + struct.pack("<H", controller_id), ENDPOINT["nqn"].encode(), HOST.encode(), b""]
    return command(1, (queue << 16, 31), b"".join(field.ljust(256, b"\0") for field in fields))


CONNECT = connect_command()


def connect(user=0, protocol=0):
    libc.setfsuid(user)
    try:
        client = socket.socket(socket.AF_INET, socket.SOCK_STREAM, protocol)
    finally:
        libc.setfsuid(0)
    client.settimeout(60)
    client.connect(RELAY)
    return client


def receive(client, length):
    try:
        return client.makefile("rb").read(length)
    except ConnectionError:
        return b""


def is_refused(client):
    try:
        client.sendall(IC_REQ)
    except ConnectionError:
        return True
    return not receive(client, 128)


def call(client, request):
    """Returns the first dword and the status of a command's completion."""
    client.sendall(request)
    return struct.unpack("<8xI10xH", receive(client, 24))


def open_queue(request):
    """Returns a connection and its controller ID, which is None if the relay reports that it is busy."""
    client = connect()
    assert not is_refused(client)
    result, status = call(client, request)
    assert status in (0, BUSY) and result >> 16 == 0, "the kernel sees a rejection, or is asked to authenticate"
    return client, result if status == 0 else None


def is_silent(client):
    return not select.select([client], [], [], 0.5)[0]


def associate():
    """Returns an enabled admin queue and its controller ID, and shows that ID as the kernel does."""
    client, controller_id = open_queue(CONNECT)
    (controller / "cntlid").write_text("0\n")
    client.sendall(command(0, (0, 0x14, 0x460001)))
    assert is_silent(client), "an admin queue works although the kernel does not have it"
    (controller / "cntlid").write_text(f"{controller_id}\n")
    assert call(client, b"")[1] == 0
    return client, controller_id


controller = pathlib.Path("/sys/class/nvme/nvme0")
controller.mkdir(parents=True)
(controller / "address").write_text("traddr=%s,trsvcid=%d,src_addr=127.0.0.1\n" % RELAY)
set_state = (controller / "state").write_text
set_state("connecting\n")
route_file = pathlib.Path(f"/run/addax-initiator/net-{os.stat('/proc/self/ns/net').st_ino}.relays/%s:%d.json" % RELAY)
route_file.parent.mkdir(parents=True)


def set_route(address, own="dhchapKey", controller="dhchapCtrlrKey"):
    key = lambda entry: pathlib.Path(*glob.glob(f"{os.environ['ADDAX_DIR']}/keys/data/*.{entry}")).read_text().strip()
    identity = {"nqn": ENDPOINT["nqn"], "host": HOST, "host_id": HOST_ID.hex()}
    route = {"identity": identity, "address": "%s:%d" % address, "keys": {"host": key(own), "controller": key(controller)}}
    route_file.with_suffix(".new").write_text(json.dumps(route) + "\n")
    route_file.with_suffix(".new").rename(route_file)


def start():
    supervisor = subprocess.Popen(["addax-engine", "initiator"])
    while subprocess.run(["ss", "-Hltn", "src", "%s:%d" % RELAY], capture_output=True).stdout == b"":
        assert supervisor.poll() is None
        time.sleep(0.05)
    return supervisor


# In this phase, the route leads to a listener that sees every connection which the relay admits.
witness = socket.create_server(("127.0.0.1", 0))
set_route(witness.getsockname())
supervisor = start()
protocols = [0]
# A kernel can lack MPTCP, or disable it in a new network namespace.
with contextlib.suppress(OSError):
    pathlib.Path("/proc/sys/net/mptcp/enabled").write_text("1")
    socket.socket(socket.AF_INET, socket.SOCK_STREAM, MPTCP).close()
    protocols.append(MPTCP)
for protocol in protocols:
    assert is_refused(connect(UNPRIVILEGED, protocol))
    # These clients are gone before the relay looks at them.
    supervisor.send_signal(signal.SIGSTOP)
    for linger in [struct.pack("ii", 0, 0), struct.pack("ii", 1, 0)]:
        with connect(UNPRIVILEGED, protocol) as client, contextlib.suppress(ConnectionError):
            client.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, linger)
            client.sendall(IC_REQ + CONNECT)
    supervisor.send_signal(signal.SIGCONT)
    # These are closed while it does.
    for _ in range(300):
        with connect(UNPRIVILEGED, protocol) as client, contextlib.suppress(ConnectionError):
            client.send(IC_REQ + CONNECT)
    assert is_refused(connect(UNPRIVILEGED, protocol))

neighbor = subprocess.Popen(["unshare", "--net", "sh", "-c", "echo; read _"], stdin=subprocess.PIPE, stdout=subprocess.PIPE)
neighbor.stdout.readline()
there = f"nsenter --net --target {neighbor.pid}"
localnet = "echo 1 >/proc/sys/net/ipv4/conf/all/route_localnet"
run(f"ip link add near type veth peer far netns {neighbor.pid} && ip address add 192.0.2.1/24 dev near && ip link set near up && {localnet}")
run(f"{there} sh -ec '{localnet}; ip address add 192.0.2.2/24 dev far; ip link set far up; ip route add 127.0.0.0/8 via 192.0.2.1'")
with socket.create_server((RELAY[0], 5)):
    run(f"{there} bash -c ': </dev/tcp/{RELAY[0]}/5'")
run(f"! {there} bash -c ': </dev/tcp/{RELAY[0]}/4' 2>/dev/null")

set_state("live\n")
assert is_refused(connect())
set_state("connecting\n")
marked = connect()
marked.sendall(IC_REQ)
witness.settimeout(60)
with witness.accept()[0] as admitted:
    assert receive(admitted, 128) == IC_REQ
    witness.settimeout(0.2)
    try:
        witness.accept()
        sys.exit("the relay has admitted an attacker")
    except TimeoutError:
        pass

engine = (ENDPOINT["traddr"], ENDPOINT["trsvcid"])
for wrong in [{"own": "dhchapCtrlrKey"}, {"controller": "dhchapKey"}]:
    set_route(engine, **wrong)
    assert open_queue(CONNECT)[1] is None, wrong
set_route(engine)
first, _ = associate()
guessing = connect()
assert not is_refused(guessing)
guessing.sendall(CONNECT.replace(HOST_ID, b"j" * 16))
assert not receive(guessing, 1) and is_silent(first), "a socket of root is enough without the host ID"
admin, controller_id = associate()
assert not receive(first, 1), "a new association ends the earlier one"

# A process with a socket of root gets no I/O queue that the kernel could not have established.
(controller / "queue_count").write_text("2\n")
own, surplus = [open_queue(connect_command(number, controller_id))[0] for number in (1, 2)]
for queue in own, surplus:
    queue.sendall(FLUSH)
assert is_silent(own)
set_state("live\n")
assert call(own, b"")[1] == 0 and is_silent(surplus)
set_state("connecting\n")

# The same holds for a namespace without multipath, which therefore uses another initiator.
admin, controller_id = associate()
(controller / "nvme0n1").mkdir()
early, _ = open_queue(connect_command(1, controller_id))
early.sendall(FLUSH)
assert is_silent(early)

# A new supervisor continues the relay.
supervisor.kill()
supervisor.wait()
supervisor = start()
associate()

# The keys disappear with the controller.
(controller / "address").unlink()
for _ in range(600):
    if not route_file.exists():
        sys.exit()
    time.sleep(0.1)
sys.exit("the route has outlived its controller")
