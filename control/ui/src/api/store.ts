// A cache of API objects that lists each collection in pages and then follows it by watch.
//
// All watches share one stream, because browsers allow only six connections to a server. Unfiltered collections stay cached
// until the session ends, so that navigation is immediate. A collection that cannot be listed does not affect the others.
import { useCallback, useMemo, useSyncExternalStore } from "react";
import { ApiError, hasCode, json, jsonLines, messageOf, request, sleep } from "./http";
import { listPath } from "./objects";
import type { Kind, Kinds, Named } from "./types";

export interface Listing<T> {
  items: T[];
  loading?: boolean;
  error?: string;
}
interface Page {
  items: Named[];
  metadata: { resourceVersion: string; continue?: string };
}
interface WatchLine {
  watch: number;
  event: { type: string; object: Named & { code: number; message: string } };
}

/** The first page is small, so that a long list appears immediately. */
const FIRST_PAGE = 250;
const LATER_PAGES = 2500;
const BATCH_MS = 150;
const BACKOFF_MAX_MS = 10_000;
const LOADING: Listing<never> = { items: [], loading: true };

const collections = new Map<string, Collection>();

class Collection {
  listing: Listing<Named> = LOADING;
  listeners = new Set<() => void>();
  /** The version from which the watch continues. It is unset while the collection needs a list. */
  version?: string;
  private objects = new Map<string, Named>();
  private batch?: number;

  constructor(readonly url: string) {}

  private publish(state: Omit<Listing<Named>, "items"> = {}) {
    this.listing = { items: [...this.objects.values()], ...state };
    this.listeners.forEach((listener) => listener());
  }

  async load() {
    this.version = undefined;
    const objects = new Map<string, Named>();
    // A repeated list replaces the old contents only when it is complete, so that rows do not disappear meanwhile.
    const isFirst = this.objects.size === 0;
    try {
      for (let query = `limit=${FIRST_PAGE}`; collections.get(this.url) === this;) {
        const { items, metadata } = await json<Page>("GET", this.url + query);
        items.forEach((item) => objects.set(item.metadata.name, item));
        if (isFirst || !metadata.continue) {
          this.objects = objects;
          this.publish({ loading: !!metadata.continue });
        }
        if (!metadata.continue) {
          this.version = metadata.resourceVersion;
          return restartStream();
        }
        query = `limit=${LATER_PAGES}&continue=${encodeURIComponent(metadata.continue)}`;
      }
    } catch (error) {
      this.fail(error);
    }
  }

  private fail(error: unknown) {
    this.version = undefined;
    clearTimeout(this.batch);
    this.batch = undefined;
    this.publish({ error: messageOf(error) });
    if (!hasCode(error, 401, 403)) setTimeout(() => this.load(), BACKOFF_MAX_MS / 2);
  }

  apply({ type, object }: WatchLine["event"]) {
    if (!this.version) return;
    if (type === "ERROR") {
      if (object.code === 410) void this.load();
      else this.fail(new ApiError(object.code, object.message));
      return;
    }
    this.version = object.metadata.resourceVersion;
    if (type === "BOOKMARK") return;
    if (type === "DELETED") this.objects.delete(object.metadata.name);
    else this.objects.set(object.metadata.name, object);
    this.batch ??= window.setTimeout(() => {
      this.batch = undefined;
      this.publish();
    }, BATCH_MS);
  }
}

let stream = new AbortController();
let connected = true;
let pendingWaits = 0;
const connectionListeners = new Set<() => void>();

function setConnected(value: boolean) {
  connected = value;
  connectionListeners.forEach((listener) => listener());
}

function restartStream() {
  stream.abort();
  stream = new AbortController();
  void follow(stream.signal);
}

addEventListener("visibilitychange", restartStream);

async function follow(signal: AbortSignal) {
  // The first delay lets the lists of one page join the same stream.
  for (let delay = BATCH_MS; ; delay = Math.min(delay * 2, BACKOFF_MAX_MS)) {
    await sleep(delay);
    const watched = [...collections.values()].filter((collection) => collection.version);
    if (signal.aborted || watched.length === 0) return;
    // A hidden tab releases its connection, because all tabs share the browser's limit.
    if (document.hidden && pendingWaits === 0) return;
    const paths = watched.map(
      ({ url, version }) => `${url}watch=true&allowWatchBookmarks=true&resourceVersion=${version}`,
    );
    const started = Date.now();
    try {
      const response = await request("POST", "/ui/watch", paths, signal);
      setConnected(true);
      for await (const line of jsonLines<WatchLine>(response)) {
        if (signal.aborted) return;
        watched[line.watch].apply(line.event);
      }
    } catch {
      if (!signal.aborted) setConnected(false);
    }
    if (Date.now() - started > BACKOFF_MAX_MS) delay = BATCH_MS;
  }
}

function subscribe(url: string, listener: () => void) {
  const collection = collections.get(url) ?? new Collection(url);
  if (!collections.has(url)) {
    collections.set(url, collection);
    void collection.load();
  }
  collection.listeners.add(listener);
  return () => {
    collection.listeners.delete(listener);
    const isFiltered = !url.endsWith("?");
    if (isFiltered && collection.listeners.size === 0 && collections.get(url) === collection) collections.delete(url);
  };
}

export function resetStore() {
  stream.abort();
  collections.clear();
  setConnected(true);
}

const urlOf = (kind: Kind, selector?: Record<string, string>) =>
  `${listPath(kind)}?${selector ? `${new URLSearchParams(selector)}&` : ""}`;
const listingOf = <T>(url: string) => (collections.get(url)?.listing ?? LOADING) as Listing<T>;
const byName = (name: string) => ({ fieldSelector: `metadata.name=${name}` });

export function useObjects<K extends Kind>(kind: K, selector?: Record<string, string>) {
  const url = urlOf(kind, selector);
  const subscribeToUrl = useCallback((listener: () => void) => subscribe(url, listener), [url]);
  return useSyncExternalStore(subscribeToUrl, () => listingOf<Kinds[K]>(url));
}

/** Follows all objects of a kind, by name. */
export function useIndex<K extends Kind>(kind: K) {
  const { items } = useObjects(kind);
  return useMemo(() => new Map(items.map((object) => [object.metadata.name, object])), [items]);
}

/** Follows one object. The listing is empty if the object does not exist. */
export const useObject = <K extends Kind>(kind: K, name: string) => useObjects(kind, byName(name));

function subscribeToConnection(listener: () => void) {
  connectionListeners.add(listener);
  return () => void connectionListeners.delete(listener);
}

/** Returns false while the watch stream is broken, and the cached objects may therefore be stale. */
export const useConnected = () => useSyncExternalStore(subscribeToConnection, () => connected);

/** Watches an object until `check` returns a result or throws. The operation continues in the cluster after a timeout. */
export function waitFor<K extends Kind, T>(
  kind: K,
  name: string,
  check: (object?: Kinds[K]) => T | undefined | false,
  seconds = 120,
) {
  const url = urlOf(kind, byName(name));
  let cleanUp = () => {};
  return new Promise<T>((resolve, reject) => {
    const evaluate = () => {
      const { items, loading, error } = listingOf<Kinds[K]>(url);
      if (error)
        return reject(
          new Error(`The request was accepted, but the status of ${kind} ${name} cannot be read: ${error}`),
        );
      try {
        const result = !loading && check(items[0]);
        if (result) resolve(result);
      } catch (failure) {
        reject(failure);
      }
    };
    const late = `The operation on ${kind} ${name} did not finish within ${seconds} s. The request remains in effect; check the object's status.`;
    const timer = setTimeout(() => reject(new Error(late)), seconds * 1000);
    const unsubscribe = subscribe(url, evaluate);
    pendingWaits++;
    if (document.hidden) restartStream();
    cleanUp = () => {
      pendingWaits--;
      clearTimeout(timer);
      unsubscribe();
    };
  }).finally(() => cleanUp());
}
