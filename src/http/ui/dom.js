// Builds elements, and updates those on the page without losing focus, selection or scroll position.

import { visible } from "./format.js";

/** Creates an element. Attributes that are false or missing are left out. */
export function h(name, attributes = {}, ...children) {
  const element = document.createElement(name);
  for (const [key, value] of Object.entries(attributes)) {
    if (value !== false && value !== null && value !== undefined) {
      element.setAttribute(key, value === true ? "" : value);
    }
  }
  element.append(...nodes(children));
  return element;
}

/** Makes these the children of an element. Children of the same kind are changed, not replaced. */
export function show(parent, ...children) {
  const wanted = nodes(children);
  wanted.forEach((next, at) => {
    const known = parent.childNodes[at];
    if (!known) {
      parent.append(next);
    } else if (known.nodeName === next.nodeName) {
      change(known, next);
    } else {
      known.replaceWith(next);
    }
  });
  while (parent.childNodes.length > wanted.length) {
    parent.lastChild.remove();
  }
}

function change(known, next) {
  if (known.nodeType === Node.TEXT_NODE) {
    if (known.data !== next.data) {
      known.data = next.data;
    }
    return;
  }
  for (const { name } of [...known.attributes]) {
    if (!next.hasAttribute(name)) {
      known.removeAttribute(name);
    }
  }
  for (const { name, value } of next.attributes) {
    if (known.getAttribute(name) !== value) {
      known.setAttribute(name, value);
    }
  }
  show(known, ...next.childNodes);
}

function nodes(children) {
  const present = children.flat(Infinity).filter((child) => child || child === 0);
  return present.map((child) => (child instanceof Node ? child : document.createTextNode(visible(child))));
}
