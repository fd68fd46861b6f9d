// Authenticated requests to the UI server, and the login state that they depend on.
//
// The token is kept in sessionStorage and never in a cookie, so another site cannot make the browser send it.

export class ApiError extends Error {
  constructor(
    readonly code: number,
    message: string,
  ) {
    super(message);
  }
}

export const hasCode = (error: unknown, ...codes: number[]) => error instanceof ApiError && codes.includes(error.code);
export const messageOf = (error: unknown) => (error instanceof Error ? error.message : String(error));

const TOKEN_KEY = "addax-token";
export const setToken = (token?: string) =>
  token ? sessionStorage.setItem(TOKEN_KEY, token) : sessionStorage.removeItem(TOKEN_KEY);

/** Dispatches `rejected` whenever the server does not accept the credentials. */
export const credentials = new EventTarget();

/** Sends a request, and throws an `ApiError` unless it succeeds. */
export async function request(method: string, path: string, body?: unknown, signal?: AbortSignal): Promise<Response> {
  const headers = new Headers();
  const token = sessionStorage.getItem(TOKEN_KEY);
  if (token) headers.set("Authorization", `Bearer ${token}`);
  if (body) headers.set("Content-Type", method === "PATCH" ? "application/merge-patch+json" : "application/json");
  const response = await fetch(path, { method, headers, signal, body: body ? JSON.stringify(body) : undefined }).catch(
    () => {
      throw new ApiError(0, "The UI server does not respond. Check that it is running and reachable.");
    },
  );
  if (response.ok) return response;
  const status = await response.json().catch(() => ({}));
  if (response.status === 401) credentials.dispatchEvent(new Event("rejected"));
  throw new ApiError(response.status, status.message ?? `${method} ${path} failed with status ${response.status}.`);
}

export const json = async <T>(...args: Parameters<typeof request>): Promise<T> => (await request(...args)).json();

/** Yields the values of a stream of JSON lines, and skips the empty lines that serve as keep-alives. */
export async function* jsonLines<T>(response: Response): AsyncGenerator<T> {
  const reader = response.body!.pipeThrough(new TextDecoderStream()).getReader();
  let partial = "";
  for (let chunk = await reader.read(); !chunk.done; chunk = await reader.read()) {
    const lines = (partial + chunk.value).split("\n");
    partial = lines.pop()!;
    for (const line of lines) if (line.trim()) yield JSON.parse(line);
  }
}

export const sleep = (milliseconds: number) => new Promise((resolve) => setTimeout(resolve, milliseconds));
