// Builds tables that stay short, and the fields that filter them.

import { h } from "./dom.js";

/** Rows shown at once. Filters find the others. */
export const MOST = 200;

/** `row` turns an item into cells, one for each name in `head`. */
export function table(caption, head, items, row, empty) {
  if (items.length === 0) {
    return h("p", { class: "quiet" }, empty);
  }
  const cells = (cell, at) => (at === 0 ? h("th", { scope: "row" }, cell) : h("td", { "data-label": head[at] }, h("span", {}, cell)));
  return h("div", { class: "table" },
    h("table", {}, h("caption", {}, caption),
      h("thead", {}, h("tr", {}, head.map((name) => h("th", { scope: "col" }, name)))),
      h("tbody", {}, items.slice(0, MOST).map((item, at) => h("tr", {}, row(item, at).map(cells))))),
    items.length > MOST && h("p", { class: "quiet" }, `${MOST} of ${items.length.toLocaleString("en")} are shown.`));
}

/** Fields for a text and, if there are `states`, one of these. The page keeps what they contain. */
export function filters(label, states) {
  return h("div", { class: "filters" },
    h("label", {}, label,
      h("input", { name: "filter", type: "search", autocomplete: "off", spellcheck: "false" })),
    states && h("label", {}, "Show",
      h("select", { name: "state", autocomplete: "off" }, Object.keys(states).map((name) => h("option", {}, name)))));
}

/** The items that have the text and the state. `states` has a test for each name. */
export function matching(items, { filter = "", state }, text, states) {
  const wanted = filter.trim().toLowerCase();
  const found = wanted ? items.filter((item) => text(item).toLowerCase().includes(wanted)) : items;
  const test = states?.[state];
  return test ? found.filter(test) : found;
}
