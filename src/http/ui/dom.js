// Creates DOM elements, and updates the document without losing focus, selection or scroll position.

import { escapeInvisible } from "./format.js";

/** Creates an element. Omits attributes that are false, null or undefined. Strings become text nodes, never markup. */
export function h(name, attributes = {}, ...children) {
  const element = document.createElement(name);
  for (const [key, value] of Object.entries(attributes)) {
    if (value !== false && value !== null && value !== undefined) {
      element.setAttribute(key, value === true ? "" : value);
    }
  }
  element.append(...toNodes(children));
  return element;
}

/** Replaces the children of an element. A child with the same tag at the same position is updated in place. */
export function patchChildren(parent, ...children) {
  const nodes = toNodes(children);
  nodes.forEach((next, index) => {
    const current = parent.childNodes[index];
    if (!current) {
      parent.append(next);
    } else if (current.nodeName === next.nodeName) {
      patchNode(current, next);
    } else {
      current.replaceWith(next);
    }
  });
  while (parent.childNodes.length > nodes.length) {
    parent.lastChild.remove();
  }
}

function patchNode(current, next) {
  if (current.nodeType === Node.TEXT_NODE) {
    if (current.data !== next.data) {
      current.data = next.data;
    }
    return;
  }
  for (const { name } of [...current.attributes]) {
    if (!next.hasAttribute(name)) {
      current.removeAttribute(name);
    }
  }
  for (const { name, value } of next.attributes) {
    if (current.getAttribute(name) !== value) {
      current.setAttribute(name, value);
    }
  }
  patchChildren(current, ...next.childNodes);
}

function toNodes(children) {
  return children
    .flat(Infinity)
    .filter((child) => child || child === 0)
    .map((child) => (child instanceof Node ? child : document.createTextNode(escapeInvisible(child))));
}
