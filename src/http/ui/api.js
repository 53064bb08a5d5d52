// The HTTP client for the member that serves the web UI. Paths are relative, so that a proxy can add a prefix.

const REQUEST_TIMEOUT_MS = 8000;
const RETRY_INTERVAL_MS = 1000;
const LONG_POLL_SECONDS = 30;

/** An error response. `message` is a code such as NO_QUORUM, and `reason` is an optional explanation. */
export class ApiError extends Error {
  constructor({ message, reason }) {
    super(message);
    this.reason = reason;
  }
}

/** The user's token. It is kept only in memory, so reloading the page discards it. */
let token = "";

export function setToken(value) {
  // fetch() throws if a header has a character such as "…". With a placeholder, the member rejects the token instead.
  token = value.replace(/[^ -~]/g, "?");
}

export const hasToken = () => token !== "";

export const sleep = (millis) => new Promise((resolve) => setTimeout(resolve, millis));

/** Sends a GET request. Throws an ApiError if access is denied. */
async function request(path, parameters, signal) {
  const headers = token ? { Authorization: `Bearer ${token}` } : {};
  const response = await fetch(`${path}?${new URLSearchParams(parameters)}`, { headers, signal });
  if (response.status === 401 || response.status === 403) {
    throw new ApiError(await response.json());
  }
  return response;
}

/** Resolves to the response's JSON, and its index for long polling. */
export async function getJson(path, parameters = {}, signal = AbortSignal.timeout(REQUEST_TIMEOUT_MS)) {
  const response = await request(path, parameters, signal);
  const json = await response.json();
  // An unhealthy cluster makes /cluster/health return its usual body with status 503, which is not an error here.
  if (!response.ok && json.message) {
    throw new ApiError(json);
  }
  return { json, index: response.headers.get("X-Raftlookupd-Index") };
}

/** Resolves to the time of this member's last scheduled backup in Unix milliseconds: 0 if none, null if unknown. */
export async function getBackupTime() {
  const response = await request("metrics", {}, AbortSignal.timeout(REQUEST_TIMEOUT_MS));
  const match = /^nsqlookup_backup_last_success_timestamp_seconds (\S+)$/m.exec(await response.text());
  return match ? Number(match[1]) * 1000 : null;
}

/**
 * Calls `onChange` with each event of /watch and reconnects when the stream ends, until the signal aborts. This does
 * not use EventSource, which cannot send a token.
 */
export async function watchTopic(topic, signal, onChange, onConnectionChange) {
  let index = "";
  const readStream = async () => {
    // A stale read also works without a quorum. The view then shows how stale the data may be.
    const response = await request("watch", { topic, index, consistency: "stale" }, signal);
    if (!response.ok) {
      return;
    }
    onConnectionChange(true);
    const reader = response.body.pipeThrough(new TextDecoderStream()).getReader();
    let buffer = "";
    for (let chunk = await reader.read(); !chunk.done; chunk = await reader.read()) {
      const events = (buffer + chunk.value).split("\n\n");
      buffer = events.pop();
      for (const event of events) {
        const fields = new Map(event.split("\n").map((line) => line.split(/: (.*)/s)));
        if (fields.has("data")) {
          index = fields.get("id");
          onChange(JSON.parse(fields.get("data")));
        }
      }
    }
  };
  while (!signal.aborted) {
    await readStream().catch(() => {});
    if (!signal.aborted) {
      onConnectionChange(false);
      await sleep(RETRY_INTERVAL_MS);
    }
  }
}

/** Long-polls /topics and calls `onChange` with each new list, until the signal aborts. */
export async function watchTopicList(signal, onChange) {
  let index = "";
  while (!signal.aborted) {
    try {
      const timeout = AbortSignal.timeout(LONG_POLL_SECONDS * 1000 + REQUEST_TIMEOUT_MS);
      const parameters = { wait: `${LONG_POLL_SECONDS}s`, index };
      const response = await getJson("topics", parameters, AbortSignal.any([signal, timeout]));
      if (response.index !== index) {
        index = response.index;
        onChange(response.json.topics);
      }
    } catch {
      await sleep(RETRY_INTERVAL_MS);
    }
  }
}
