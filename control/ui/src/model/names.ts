// The names of snapshots and backups within their volume. They follow `scoped_name` in the API crate.
interface Scoped {
  metadata: { name: string };
  spec: { volume: string; name?: string; storedName?: string };
}

/** Returns the name that the user gave a snapshot or backup. A store can contain any text as a name. */
export function givenName({ metadata, spec }: Scoped) {
  const name = spec.storedName || spec.name || "";
  return /^[a-z0-9]([-a-z0-9]{0,61}[a-z0-9])?$/.test(name) ? name : metadata.name;
}

/** Returns the object name for a name whose plain form belongs to another volume. The suffix is a 64-bit FNV-1a hash. */
export function qualifiedName(volume: string, name: string) {
  const step = (hash: bigint, byte: number) => BigInt.asUintN(64, (hash ^ BigInt(byte)) * 0x100000001b3n);
  const hash = new TextEncoder().encode(`${volume}/${name}`).reduce(step, 0xcbf29ce484222325n);
  return `${name.slice(0, 46)}-${hash.toString(16).padStart(16, "0")}`;
}
