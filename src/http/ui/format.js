// Formats numbers, times and addresses for display.

/** A duration, rounded to its largest unit: `4 s`, `2 min`, `3 h`, `5 days`. */
export function duration(millis) {
  const seconds = Math.floor(millis / 1000);
  if (seconds >= 86400) {
    return count(Math.round(seconds / 86400), "day");
  }
  for (const [unit, length] of [["h", 3600], ["min", 60]]) {
    if (seconds >= length) {
      return `${Math.round(seconds / length)} ${unit}`;
    }
  }
  return `${seconds} s`;
}

/** A relative time: `just now`, `4 s ago`. */
export function ago(millis) {
  return millis < 1000 ? "just now" : `${duration(millis)} ago`;
}

/** A time in UTC: `2026-12-24 13:56:34`. */
export function utc(millis) {
  return new Date(millis).toISOString().slice(0, 19).replace("T", " ");
}

/** A number with thousands separators. */
export function number(value) {
  return value.toLocaleString("en");
}

/** A number with its noun: `1 entry`, `2 entries`. */
export function count(value, singular, plural = `${singular}s`) {
  return `${number(value)} ${value === 1 ? singular : plural}`;
}

/** A size in MiB or GiB. */
export function bytes(value) {
  const mib = value / 2 ** 20;
  return mib < 1024 ? `${mib.toFixed(0)} MiB` : `${(mib / 1024).toFixed(1)} GiB`;
}

/** The address at which consumers connect to an nsqd. */
export function address(producer) {
  return `${producer.broadcast_address}:${producer.tcp_port}`;
}

/** Converts an address from the server, which puts an IPv6 host into brackets, to the form of `address`. */
export function withoutBrackets(text) {
  return text.replace(/^\[(.*)\]:/, "$1:");
}

/** Compares strings in natural order, so that `nsq2` sorts before `nsq10`. */
export const compareText = new Intl.Collator("en", { numeric: true }).compare;

/**
 * Escapes characters that are invisible or reorder the text around them, as the server does in its messages. Otherwise
 * one address could be made to look like another.
 */
export function escapeInvisible(text) {
  return String(text).replace(/[\p{Cc}\p{Cf}\p{Zl}\p{Zp}]/gu, (char) => `\\u{${char.codePointAt(0).toString(16)}}`);
}
