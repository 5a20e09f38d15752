// Requests to the node that served the page. `openapi.json` describes the endpoints.
//
// Every request carries the credentials. A password or token is kept only in this module's memory.
// After a reload, the page uses a ticket instead, which the tab keeps until it is closed.

/** How long a periodic request may take before the node counts as not responding. */
export const POLL_TIMEOUT_MS = 4000;

/** How long a request for keys or a command may take. Either can wait for an election. */
export const COMMAND_TIMEOUT_MS = 30_000;

const TICKET = "quorate-ticket";

let authorization = storage()?.getItem(TICKET) ?? null;

/** Returns the tab's storage, unless the browser's settings forbid it. */
function storage() {
  try {
    return sessionStorage;
  } catch {
    return null;
  }
}

/** A failed request. `status` is the HTTP status, or 0 if there was no response. */
export class ApiError extends Error {
  constructor(status, message) {
    super(message);
    this.status = status;
  }
}

export function usePassword(user, password) {
  const pair = new TextEncoder().encode(`${user}:${password}`);
  authorization = `Basic ${btoa(String.fromCharCode(...pair))}`;
}

export function useToken(token) {
  authorization = `Bearer ${token}`;
}

export function keepTicket(ticket) {
  if (ticket) storage()?.setItem(TICKET, `Ticket ${ticket}`);
}

export function forgetCredentials() {
  storage()?.removeItem(TICKET);
  authorization = null;
}

export const get = (path, timeout = POLL_TIMEOUT_MS) => request(path, timeout, {});

export const post = (path, body) =>
  request(path, COMMAND_TIMEOUT_MS, { method: "POST", body: JSON.stringify(body) });

async function request(path, timeout, options) {
  // A page of another site cannot send `Quorate-Console`, and the node requires it.
  const headers = { "Quorate-Console": "1" };
  if (authorization) headers.Authorization = authorization;
  if (options.body) headers["Content-Type"] = "application/json";
  let response, body;
  try {
    // The path is relative, so that the console works below a proxy's prefix.
    const signal = AbortSignal.timeout(timeout);
    response = await fetch(`api/${path}`, { ...options, headers, signal });
    body = await response.json();
  } catch {
    if (!response || response.ok) throw new ApiError(0, "The node did not respond.");
  }
  if (!response.ok) throw new ApiError(response.status, body?.error ?? `HTTP ${response.status}`);
  return body;
}
