// Reads and writes of Kubernetes objects in the Addax namespace. Every request runs with the rights of the user.
import { hasCode, json } from "./http";
import type { Kind, Kinds, Named } from "./types";

const apiVersion = (kind: Kind) =>
  kind === "Secret" ? "v1" : kind === "Event" ? "events.k8s.io/v1" : "addax.io/v1alpha1";

export const listPath = (kind: Kind) =>
  `/${kind === "Secret" ? "api" : "apis"}/${apiVersion(kind)}/namespaces/addax-system/${kind.toLowerCase()}s`;
const path = (kind: Kind, name: string) => `${listPath(kind)}/${encodeURIComponent(name)}`;

/** Maps a failure with this status code to `undefined`. */
export const ignoring = <T>(code: number, operation: Promise<T>) =>
  operation.catch((error) => (hasCode(error, code) ? undefined : Promise.reject(error)));

export const get = <K extends Kind>(kind: K, name: string) => json<Kinds[K]>("GET", path(kind, name));
export const find = <K extends Kind>(kind: K, name: string) => ignoring(404, get(kind, name));
export const list = async <K extends Kind>(kind: K) => (await json<{ items: Kinds[K][] }>("GET", listPath(kind))).items;

export const create = <K extends Kind>(kind: K, name: string, body: object, metadata?: object) =>
  json<Kinds[K]>("POST", listPath(kind), {
    apiVersion: apiVersion(kind),
    kind,
    metadata: { name, ...metadata },
    ...body,
  });

/** Applies a JSON merge patch, in which `null` removes a field. */
export const patch = <K extends Kind>(kind: K, name: string, body: object) =>
  json<Kinds[K]>("PATCH", path(kind, name), body);
export const patchSpec = <K extends Kind>(kind: K, name: string, spec: object) => patch(kind, name, { spec });

/** Deletes the object that the user saw, and never a later one with the same name. */
export const remove = (kind: Kind, { metadata: { name, uid } }: Named) =>
  json<Partial<Named>>("DELETE", path(kind, name), { apiVersion: "v1", kind: "DeleteOptions", preconditions: { uid } });

/** Returns the metadata with which the API server deletes an object together with its owner. */
export const ownedBy = (kind: Kind, { metadata: { name, uid } }: Named) => ({
  ownerReferences: [{ apiVersion: apiVersion(kind), kind, name, uid }],
});
