// The login state. A one-time code in the URL is removed from the address bar and the history before it is used.
import { useSyncExternalStore } from "react";
import { credentials, hasCode, json, messageOf, request, setToken } from "./http";
import { resetStore } from "./store";

interface Session {
  user: string;
  readOnly: boolean;
}
interface State {
  pending?: boolean;
  session?: Session;
  method?: "link" | "token";
  error?: string;
}

let state: State = { pending: true };
const listeners = new Set<() => void>();

function update(next: State) {
  if (!next.session) resetStore();
  state = { method: state.method, ...next };
  listeners.forEach((listener) => listener());
}

function subscribe(listener: () => void) {
  listeners.add(listener);
  return () => void listeners.delete(listener);
}

export const useLogin = () => useSyncExternalStore(subscribe, () => state);
export const useReadOnly = () => useLogin().session?.readOnly ?? true;

/** Looks for a session even without a token, because an authenticating proxy adds its own. */
async function resume(rejection?: string) {
  try {
    const [config, session] = await Promise.allSettled([
      json<{ login: State["method"] }>("GET", "/ui/config"),
      json<Session>("GET", "/ui/session"),
    ]);
    if (config.status === "rejected") throw config.reason;
    state = { ...state, method: config.value.login };
    if (session.status === "rejected") throw session.reason;
    update({ session: session.value });
  } catch (error) {
    if (hasCode(error, 401)) setToken();
    update({ error: hasCode(error, 401) ? rejection : messageOf(error) });
  }
}

async function redeemLink(code: string) {
  history.replaceState(null, "", "#/");
  update({ pending: true });
  try {
    setToken((await json<{ token: string }>("POST", "/ui/login", { code })).token);
    await resume();
  } catch (error) {
    await resume(`The login link was rejected: ${messageOf(error)}`);
  }
}

export function logIn(token: string) {
  setToken(token);
  return resume("The API server rejected the token. Check that it is complete and has not expired.");
}

export async function logOut() {
  // The browser forgets the token even if the server is unreachable.
  await request("DELETE", "/ui/session").catch(() => {});
  setToken();
  update({});
}

export function startSession() {
  const redeem = () => {
    const code = /^#login=(.+)/.exec(location.hash)?.[1];
    return code && redeemLink(code);
  };
  addEventListener("hashchange", redeem);
  credentials.addEventListener("rejected", () => {
    if (!state.session) return;
    setToken();
    update({ error: "The session has expired. Log in again." });
  });
  if (!redeem()) void resume();
}
