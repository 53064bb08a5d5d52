// Words numbers, times and names for people.

/** A duration in its largest unit: `4 s`, `2 min`, `3 h`, `5 d`. */
export function duration(millis) {
  const seconds = Math.floor(millis / 1000);
  for (const [unit, length] of [["d", 86400], ["h", 3600], ["min", 60]]) {
    if (seconds >= length) {
      return `${Math.floor(seconds / length)} ${unit}`;
    }
  }
  return `${seconds} s`;
}

/** How long ago something was; the last second is now. */
export function ago(millis) {
  return millis < 1000 ? "now" : `${duration(millis)} ago`;
}

/** A time in UTC, as in logs: `2026-12-24 13:56:34`. */
export function utc(millis) {
  return new Date(millis).toISOString().slice(0, 19).replace("T", " ");
}

/** `1 entry`, `2 entries`. */
export function count(number, one, more) {
  return `${number.toLocaleString("en")} ${number === 1 ? one : more}`;
}

/** Bytes as MiB or GiB. */
export function bytes(number) {
  const mib = number / 2 ** 20;
  return mib < 1024 ? `${mib.toFixed(0)} MiB` : `${(mib / 1024).toFixed(1)} GiB`;
}

/** The address of an nsqd, as consumers dial it. */
export function address(producer) {
  return `${producer.broadcast_address}:${producer.tcp_port}`;
}

/**
 * Shows characters that are invisible, or that reorder the text around them, by their numbers, as
 * the member does in sentences: an address must not look like another one.
 */
export function visible(text) {
  return String(text).replace(/[\p{Cc}\p{Cf}\p{Zl}\p{Zp}]/gu, (one) => `\\u{${one.codePointAt(0).toString(16)}}`);
}
