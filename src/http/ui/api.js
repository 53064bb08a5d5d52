// Talks to the member that serves this page. Paths are relative, so that a proxy may add a prefix.

const TIMEOUT = 8000;

/** An answer that is an error, such as NO_QUORUM. `reason` is for people, if there is one. */
export class Refused extends Error {
  constructor({ message, reason }) {
    super(message);
    this.reason = reason;
  }
}

/** The token that the user has given. It is gone when the page is closed or loaded again. */
let token = "";

export function useToken(given) {
  token = given;
}

/** Sends a request. Throws if the answer is an error. */
async function ask(path, parameters, signal) {
  const headers = token ? { Authorization: `Bearer ${token}` } : {};
  const response = await fetch(`${path}?${new URLSearchParams(parameters)}`, { headers, signal });
  if (response.status === 401 || response.status === 403) {
    throw new Refused(await response.json());
  }
  return response;
}

/** Reads an endpoint. Resolves to its JSON, its index, and how stale it may be. */
export async function read(path, parameters = {}, signal = AbortSignal.timeout(TIMEOUT)) {
  const response = await ask(path, parameters, signal);
  const json = await response.json();
  // /cluster/health answers 503 if something is wrong, with the same content.
  if (!response.ok && json.message) {
    throw new Refused(json);
  }
  return {
    json,
    index: response.headers.get("X-Raftlookupd-Index"),
    stale: Number(response.headers.get("X-Raftlookupd-Staleness-Ms") ?? -1),
  };
}

/** Reads when this member's newest scheduled backup was made, in milliseconds since 1970; 0 if it has none. */
export async function readBackupTime() {
  const response = await ask("metrics", {}, AbortSignal.timeout(TIMEOUT));
  const found = /^nsqlookup_backup_last_success_timestamp_seconds (\S+)$/m.exec(await response.text());
  return found ? Number(found[1]) * 1000 : null;
}

/**
 * Calls `changed` with each new answer of /watch, and connects again when the stream ends. Returns a
 * function that ends it. Not an EventSource, because that cannot send a token.
 */
export function watch(topic, changed, connected) {
  const left = new AbortController();
  let last = "";
  const follow = async () => {
    // Without a quorum, what this member knows is better than nothing. The page says how old it may be.
    const response = await ask("watch", { topic, index: last, consistency: "stale" }, left.signal);
    if (!response.ok) {
      return;
    }
    connected(true);
    const reader = response.body.pipeThrough(new TextDecoderStream()).getReader();
    let text = "";
    for (let piece = await reader.read(); !piece.done; piece = await reader.read()) {
      const events = (text + piece.value).split("\n\n");
      text = events.pop();
      for (const event of events) {
        const fields = new Map(event.split("\n").map((line) => line.split(/: (.*)/s)));
        if (fields.has("data")) {
          last = fields.get("id");
          changed(JSON.parse(fields.get("data")));
        }
      }
    }
  };
  const repeat = async () => {
    while (!left.signal.aborted) {
      await follow().catch(() => {});
      if (!left.signal.aborted) {
        connected(false);
        await new Promise((resume) => setTimeout(resume, 1000));
      }
    }
  };
  repeat();
  return () => left.abort();
}

/** Calls `changed` whenever the list of topics changes, until the signal aborts. */
export async function followTopics(changed, signal) {
  let index = "";
  while (!signal.aborted) {
    try {
      // A little longer than the member waits.
      const limit = AbortSignal.any([signal, AbortSignal.timeout(40000)]);
      const answer = await read("topics", { wait: "30s", index }, limit);
      if (answer.index !== index) {
        index = answer.index;
        changed(answer);
      }
    } catch {
      await new Promise((resume) => setTimeout(resume, 1000));
    }
  }
}
