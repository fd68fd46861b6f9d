// Creates snapshots and backups, whose names need only be unique within their volume.
import { hasCode } from "../api/http";
import { create, list } from "../api/objects";
import { givenName, qualifiedName } from "../model/names";
import { nameOf } from "../model/objects";
import { ensure } from "./action";

/** Creates an object under its plain name if that is free, and otherwise under its qualified name. */
export async function createInVolume<K extends "Snapshot" | "Backup">(
  kind: K,
  name: string,
  spec: { volume: string; [field: string]: unknown },
  metadata?: object,
) {
  // A conflict means that another creator was faster, which the next listing shows.
  for (let attempt = 1; ; attempt++) {
    const all = await list<"Snapshot" | "Backup">(kind);
    ensure(
      !all.some((other) => other.spec.volume === spec.volume && [nameOf(other), givenName(other)].includes(name)),
      `${kind} ${name} of volume ${spec.volume} already exists. Choose another name.`,
    );
    try {
      return all.some((other) => nameOf(other) === name)
        ? await create(kind, qualifiedName(spec.volume, name), { spec: { ...spec, name } }, metadata)
        : await create(kind, name, { spec }, metadata);
    } catch (error) {
      if (!hasCode(error, 409) || attempt === 4) throw error;
    }
  }
}
