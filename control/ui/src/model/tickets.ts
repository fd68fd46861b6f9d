// The attachment ticket of `addax volume attach`, and the choice of each host's keys. The UI and the command can each continue
// the work of the other, and both are tested against tests/tickets.json (see control/client/src/tickets.rs).
import { v5 } from "uuid";
import type { Attachment, Volume } from "../api/types";
import { nameOf } from "./objects";
import { allowedHosts } from "./volume";

export const TICKET = "cli";
const UUID_NAMESPACE_OID = "6ba7b812-9dad-11d1-80b4-00c04fd430c8";

export interface Request {
  node: string;
  secret?: string;
  noAuth?: boolean;
  failover?: boolean;
}

/** The name of each host's Secret, by host NQN. `null` means that the host does not authenticate. */
export type Secrets = Record<string, string | null>;

/** Identifies a host of one volume. The UID keeps a later volume of the same name from inheriting keys. */
const hostId = (volume: Volume, host: string) =>
  v5(`${volume.metadata.uid}/${host}`, UUID_NAMESPACE_OID).replaceAll("-", "").slice(16);

/** The name of the Secret that is generated for a host. */
export const generatedName = (volume: Volume, host: string) => `${nameOf(volume)}-host-${hostId(volume, host)}`;

/** The annotation that records any other Secret of a host, because a detach deletes the ticket. */
const annotation = (volume: Volume, host: string) => `addax.io/host-secret-${hostId(volume, host)}`;

/** Chooses the Secret of a host. The caller replaces a default that does not exist with the generated Secret. */
export function choose(volume: Volume, old: Attachment | undefined, request: Request, host: string) {
  const named = volume.spec.hostSecrets?.[host] ?? request.secret;
  if (named || request.noAuth) return { secret: named || null, isDefault: false };
  const previous =
    allowedHosts(volume, old, request.node).get(host) ?? old?.metadata.annotations?.[annotation(volume, host)];
  return { secret: previous ?? generatedName(volume, host), isDefault: true };
}

/**
 * Returns the merge patch that replaces the ticket. A merge keeps omitted entries, so the patch has one for every field and
 * every host. The result thus does not depend on what another client wrote after `old` was read.
 */
export function requestPatch(volume: Volume, old: Attachment | undefined, request: Request, secrets: Secrets) {
  const earlier = Object.keys(old?.spec.tickets?.[TICKET]?.parameters?.hostSecrets ?? {});
  const hostSecrets = { ...Object.fromEntries(earlier.map((host) => [host, null])), ...secrets };
  const annotations: Secrets = {};
  for (const [host, secret] of Object.entries(secrets))
    if (secret) annotations[annotation(volume, host)] = secret === generatedName(volume, host) ? null : secret;
  const parameters = { allowedHosts: Object.keys(secrets).sort(), hostSecrets, failover: request.failover || null };
  return {
    metadata: { annotations },
    spec: { tickets: { [TICKET]: { type: "api", nodeID: request.node, parameters } } },
  };
}
