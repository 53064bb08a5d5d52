// Builds links to nsqds and to other members. An nsqd can announce any string as its address, so an address becomes a
// link only if it is a valid host name or IP address.

import { h } from "./dom.js";

/** Returns null if the host or port is invalid. */
function buildUrl(scheme, host, port, path) {
  const name = host.includes(":") ? `[${host.replace(/^\[|\]$/g, "")}]` : host;
  if (!/^([\w.-]+|\[[\da-f:.]+\])$/i.test(name) || !(port > 0 && port < 65536)) {
    return null;
  }
  try {
    return new URL(`${scheme}//${name}:${port}${path}`).href;
  } catch {
    return null;
  }
}

/** A link that sends no referrer, or plain text if there is no URL. */
function externalLink(url, title, text) {
  return url ? h("a", { href: url, title, target: "_blank", rel: "noopener noreferrer" }, text) : text;
}

/** A link to an nsqd's own statistics. */
export function statsLink(host, port, text = port) {
  return externalLink(buildUrl("http:", host, port, "/stats?format=text"), "Open this nsqd's statistics", text);
}

const isLoopback = (host) => /^(localhost|127\..*|\[?::1\]?)$/i.test(host);

/**
 * A link to another member's web UI. Members do not know each other's HTTP ports, so this assumes that every member
 * has the same offset between its HTTP and peer ports.
 */
export function memberLink(id, status, hash, text) {
  const [host, port] = peerAddress(id, status);
  const [, localPort] = peerAddress(status.id, status);
  // Behind a proxy, tunnel or port mapping, the browser cannot reach members at their peer addresses.
  const isDirect = location.pathname === "/ui" && location.port && isLoopback(location.hostname) === isLoopback(host);
  const url = isDirect && buildUrl(location.protocol, host, port - localPort + Number(location.port), `/ui${hash}`);
  return externalLink(url, "Open this member's web UI", text);
}

function peerAddress(id, status) {
  const address = status.members.find((member) => member.id === id)?.peer_address ?? "";
  const colon = address.lastIndexOf(":");
  return [address.slice(0, Math.max(colon, 0)), Number(address.slice(colon + 1))];
}
