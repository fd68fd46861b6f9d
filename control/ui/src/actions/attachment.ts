// Attaching, moving and detaching volumes with the ticket and the Secrets of `addax volume attach`. Keys are never displayed.
import CRC32 from "crc-32";
import { create, find, get, ignoring, ownedBy, patch, patchSpec } from "../api/objects";
import type { Attachment, Volume } from "../api/types";
import { parseList } from "../model/format";
import { nameOf } from "../model/objects";
import { type Request, type Secrets, TICKET, choose, generatedName, requestPatch } from "../model/tickets";
import { LOCAL_HOST, connectedHosts, isBeingErased, isRestoring } from "../model/volume";
import { type Action, type Field, type Values, addax, ensure, flagsOf, objectsOf } from "./action";

/** Maximum number of hosts in a ticket. */
const HOSTS_MAX = 64;
export const HOST_TICKET_TYPES = ["api", "csi-attacher"];

export const ticketsOf = async (volume: string) =>
  Object.entries((await find("VolumeAttachment", volume))?.spec.tickets ?? {});

/** Reads a volume, and fails if a deletion or a restore prevents its use. */
export async function usableVolume(name: string) {
  const volume = await get("Volume", name);
  ensure(!isBeingErased(volume), `Volume ${name} is being deleted.`);
  ensure(
    !isRestoring(volume),
    `Volume ${name} is a standby volume or is being restored. Activate it, or wait for the restore.`,
  );
  return volume;
}

/** Fails unless the node can serve the volume. Otherwise a move would close an engine that cannot be replaced. */
async function requireNode(node: string, volume: Volume) {
  const { status } = await get("Node", node);
  ensure(
    volume.spec.frontend !== "rdma" || !status?.dataPlane || status.capabilities?.includes("rdma"),
    `Node ${node} does not support frontend rdma. Choose a node that runs addax-spdk and has an RDMA device.`,
  );
}

/** Generates a DH-HMAC-CHAP key in the NVMe representation: 32 random bytes and their little-endian CRC-32, in Base64. */
function newKey() {
  const key = new Uint8Array(36);
  const secret = crypto.getRandomValues(key.subarray(0, 32));
  new DataView(key.buffer).setInt32(32, CRC32.buf(secret), true);
  return `DHHC-1:00:${btoa(String.fromCharCode(...key))}:`;
}

/** Returns the Secret of a host, and generates it if necessary. */
async function provideSecret(volume: Volume, attachment: Attachment | undefined, request: Request, host: string) {
  let { secret, isDefault } = choose(volume, attachment, request, host);
  if (!secret) return null;
  const generated = generatedName(volume, host);
  if (isDefault && (secret === generated || !(await find("Secret", secret)))) {
    secret = generated;
    const data = { dhchapKey: btoa(newKey()), dhchapCtrlrKey: btoa(newKey()) };
    const owners = ownedBy("Volume", volume);
    // The second owner keeps the garbage collector from deleting the Secret while the volume's deletion is pending.
    if (attachment) owners.ownerReferences.push(...ownedBy("VolumeAttachment", attachment).ownerReferences);
    await ignoring(409, create("Secret", secret, { data }, owners));
  }
  if (volume.spec.frontend === "rdma") {
    const { data } = await get("Secret", secret);
    ensure(!data?.psk, `Secret ${secret} requires TLS, which frontend rdma lacks. Use a Secret without the entry psk.`);
  }
  return secret;
}

async function requestAttachment(name: string, values: Values) {
  const { node } = values;
  const hosts = parseList(values.hosts);
  for (const host of hosts)
    ensure(/^(?=.{11,223}$)nqn\..*:/.test(host), `"${host}" is not an NQN. Use the form nqn.yyyy-mm.domain:name.`);
  ensure(hosts.length <= HOSTS_MAX, `At most ${HOSTS_MAX} hosts can be allowed.`);
  const volume = await usableVolume(name);
  await requireNode(node, volume);
  const { frontend, nodeID } = volume.spec;
  ensure(
    !hosts.length || !["nbd", "ublk"].includes(frontend),
    `Volume ${name} has the node-local frontend ${frontend}. Remove the host NQNs.`,
  );
  const attachment = await find("VolumeAttachment", name);
  const isHeld = Object.values(attachment?.spec.tickets ?? {}).some((ticket) =>
    HOST_TICKET_TYPES.includes(ticket.type),
  );
  ensure(
    !nodeID || nodeID === node || !isHeld,
    `Volume ${name} is attached to ${nodeID}. Move it, or detach it first.`,
  );
  if (values.secret) {
    const { data = {} } = await get("Secret", values.secret);
    ensure(
      data.dhchapKey || data.dhchapCtrlrKey || data.psk,
      `Secret ${values.secret} has no host keys. Create one with \`addax host-secret create\`.`,
    );
  }

  const request = { node, secret: values.secret, noAuth: !!values.noAuth, failover: !!values.failover };
  const secrets: Secrets = {};
  for (const host of hosts) secrets[host] = await provideSecret(volume, attachment, request, host);
  if (!attachment) await ignoring(409, create("VolumeAttachment", name, { spec: { volume: name } }));
  await patch("VolumeAttachment", name, requestPatch(volume, attachment, request, secrets));
}

/** Warns about the hosts that use the volume and are not among those that stay allowed. */
function inUse(volume: Volume, staying: string[]) {
  const { status } = volume;
  const hosts = connectedHosts(volume).filter((_, index) => !staying.includes(status!.connectedHosts![index]));
  const isDenying = status?.conditions?.some(({ type, reason }) => type === "Accessible" && reason === "HostDenied");
  const warnings = [
    hosts.length > 0 &&
      `Volume ${nameOf(volume)} is connected to ${hosts.join(", ")}. If you continue, I/O fails there and cached writes are lost.`,
    isDenying &&
      `Volume ${nameOf(volume)} denies a host after a power loss. Unmount and disconnect it there before you remove that host.`,
  ];
  return warnings.filter(Boolean).join(" ");
}

const NODE: Field = { name: "node", label: "Node", required: true, source: objectsOf("Node"), flag: "--node" };

export function attach(volume: Volume): Action {
  const name = nameOf(volume);
  const fields: Field[] = [
    NODE,
    {
      name: "hosts",
      label: "Host NQNs",
      type: "list",
      flag: "--host-nqn",
      placeholder: "nqn.2014-08.org.nvmexpress:uuid:…",
      hint: "Hosts that may connect, separated by spaces. The list replaces that of an earlier attachment.",
    },
    {
      name: "secret",
      label: "Host Secret",
      flag: "--host-secret",
      advanced: true,
      hint: "Existing Secret with the keys of these hosts.",
      visible: (values) => !!values.hosts && !values.noAuth,
    },
    {
      name: "failover",
      label: "Fail over when the node is lost",
      type: "switch",
      flag: "--failover",
      advanced: true,
      hint: "The hosts must then connect to the new node, which `addax connect` does by itself.",
    },
    {
      name: "noAuth",
      label: "Allow these hosts without authentication",
      type: "switch",
      flag: "--no-auth",
      advanced: true,
      hint: "Any process that reaches the port and knows a host's NQN can then use the volume.",
    },
  ];
  return {
    label: "Attach",
    title: `Attach volume ${name}`,
    fields,
    description:
      "The engine starts on the node. Each host gets its own keys for bidirectional DH-HMAC-CHAP authentication.",
    warning: ({ hosts }) => inUse(volume, [...parseList(hosts), ...(volume.spec.allowedHosts ?? []), LOCAL_HOST]),
    command: (values) => addax("volume attach", name, ...flagsOf(fields, values)),
    async run(values) {
      await requestAttachment(name, values);
      if (values.hosts)
        return "The request was accepted. To export a host's keys, run `addax host-secret export SECRET --to DIR`.";
    },
  };
}

export function move(volume: Volume): Action {
  const name = nameOf(volume);
  return {
    label: "Move",
    title: `Move volume ${name}`,
    fields: [NODE],
    description: "Hosts that use multipath pause I/O until they have connected to the new node.",
    command: (values) => addax("volume move", name, ...flagsOf([NODE], values)),
    async run({ node }) {
      const current = await get("Volume", name);
      await requireNode(node, current);
      ensure(
        !["nbd", "ublk"].includes(current.spec.frontend ?? "") || !current.status?.connectedHosts?.length,
        `A client on the node of volume ${name} is connected, and cannot follow it to another node. Stop that client first.`,
      );
      const { metadata, spec } = await get("VolumeAttachment", name);
      const tickets = Object.entries(spec.tickets ?? {});
      const from = spec.tickets?.[TICKET]?.nodeID;
      ensure(from, `Volume ${name} was attached by another client, such as Kubernetes. Move it through that client.`);
      const holder = tickets.find(([id, ticket]) => id !== TICKET && ticket.nodeID === from);
      ensure(
        from === node || !holder,
        `Ticket ${holder?.[0]} also holds volume ${name} on ${from}. Try again when it is released.`,
      );
      const hosts = tickets.flatMap(([, ticket]) => ticket.parameters?.allowedHosts ?? []);
      const singlePath = hosts.find((host) => spec.devices?.[host]?.singlePath);
      ensure(
        from === node || !singlePath,
        `Host ${singlePath} has no NVMe multipath, and would lose its device. Disconnect volume ${name} there first.`,
      );
      return patch("VolumeAttachment", name, {
        metadata: { resourceVersion: metadata.resourceVersion },
        spec: { tickets: { [TICKET]: { nodeID: node } } },
      });
    },
  };
}

export function detach(volume: Volume): Action {
  const name = nameOf(volume);
  return {
    label: "Detach",
    title: `Detach volume ${name}`,
    confirm: name,
    description: "Connected hosts lose access, and their I/O fails. Unmount the volume on all hosts first.",
    warning: () => inUse(volume, []),
    command: () => addax("volume detach", name),
    async run() {
      const left = await ignoring(404, patchSpec("VolumeAttachment", name, { tickets: { [TICKET]: null } }));
      const holder = Object.entries(left?.spec.tickets ?? {}).find(([, ticket]) =>
        HOST_TICKET_TYPES.includes(ticket.type),
      );
      ensure(
        !holder,
        `Volume ${name} stays attached, because ticket ${holder?.[0]} holds it. Stop the pod or the share that uses the volume.`,
      );
    },
  };
}
