// Builds links to the pages of nsqds and of other members. Anybody can announce an address, so it is
// used only if it is a host name or an IP address, and nothing else.

import { h } from "./dom.js";

/** The URL of a page, or null if the host or port is not one. */
function page(scheme, host, port, path) {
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

/** A link that says nothing to the other side about this page; only text without a URL. */
function outside(url, title, text) {
  return url ? h("a", { href: url, title, target: "_blank", rel: "noopener noreferrer" }, text) : text;
}

/** A link to the statistics that an nsqd shows itself. */
export function statistics(address, port, text = port) {
  return outside(page("http:", address, port, "/stats?format=text"), "Statistics, from the nsqd itself", text);
}

const isLoopback = (host) => /^(localhost|127\..*|\[?::1\]?)$/i.test(host);

/**
 * A link to the page of another member. Members do not know each other's HTTP ports, but all
 * members of a cluster usually have the same distance between their HTTP and peer ports.
 */
export function otherMember(id, status, view, text) {
  const [host, port] = peer(id, status);
  const [, portHere] = peer(status.id, status);
  // Through a proxy, a tunnel or a mapped port, the others are not where their peers find them.
  const isDirect = location.pathname === "/ui" && location.port && isLoopback(location.hostname) === isLoopback(host);
  const url = isDirect && page(location.protocol, host, port - portHere + Number(location.port), `/ui${view}`);
  return outside(url, "The same page at that member", text);
}

function peer(id, status) {
  const address = status.members.find((one) => one.id === id)?.peer_address ?? "";
  const colon = address.lastIndexOf(":");
  return [address.slice(0, Math.max(colon, 0)), Number(address.slice(colon + 1))];
}
