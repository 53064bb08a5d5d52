// Builds tables with filtering, sorting and paging.

import { h } from "./dom.js";
import { compareText, count, number } from "./format.js";

export const PAGE_SIZE = 50;

/** The filter, sort order and page of each table in the current view, by table ID. */
const settingsById = new Map();

export function resetTables() {
  settingsById.clear();
}

/**
 * Builds a table. `items` holds the data of its rows, and `options` has these fields:
 *
 * - `id`: identifies the table within its view.
 * - `caption`: names the table for screen readers.
 * - `noun`: what one row is, such as "topic".
 * - `columns`: a list of `{ label, cell, sortKey, numeric }`. `cell` and the optional `sortKey` take an item. `cell`
 *   also gets the text of the filter, in lower case.
 * - `empty`: the text to show if there are no items.
 * - `sortBy`, `descending` (optional): the initial sort order, by column label.
 * - `searchText` (optional): returns the text of an item that the filter field searches.
 * - `filterLabel` (optional): the label of the filter field.
 * - `states` (optional): the choices of the "Show" menu, each with a predicate.
 * - `initialState` (optional): the choice with which the table opens.
 * - `minItemsForFilter` (optional): shorter tables have no filter.
 */
export function table(items, options) {
  const { id, noun, columns, empty, sortBy, descending = false, searchText, minItemsForFilter = 0, initialState = "all" } = options;
  if (!settingsById.has(id)) {
    settingsById.set(id, { filter: "", state: initialState, sortBy, descending, page: 0 });
  }
  const settings = settingsById.get(id);
  const isFiltered = settings.filter.trim() !== "" || settings.state !== "all";
  const hasFilter = Boolean(searchText) && (isFiltered || items.length >= minItemsForFilter);
  const matches = sortItems(filterItems(items, settings, options), settings, columns);
  const pageCount = Math.max(Math.ceil(matches.length / PAGE_SIZE), 1);
  settings.page = Math.min(settings.page, pageCount - 1);
  const rows = matches.slice(settings.page * PAGE_SIZE, (settings.page + 1) * PAGE_SIZE);
  const total = `${isFiltered ? `${number(matches.length)} of ` : ""}${count(items.length, noun)}`;
  return h("div", { "data-table": id },
    (hasFilter || pageCount > 1) && h("div", { class: "toolbar" },
      hasFilter && filterFields(settings, options),
      h("p", { class: "total" }, total),
      pageCount > 1 && pager(settings.page, pageCount)),
    rows.length > 0
      ? tableElement(rows, settings, options)
      : h("p", { class: "muted" }, items.length > 0 ? `No ${noun} matches.` : empty),
    pageCount > 1 && h("div", { class: "toolbar bottom" }, pager(settings.page, pageCount)));
}

const queryOf = (filter) => filter.trim().toLowerCase();

function filterItems(items, { filter, state }, { searchText, states }) {
  const query = queryOf(filter);
  const matches = query ? items.filter((item) => searchText(item).toLowerCase().includes(query)) : items;
  return states?.[state] ? matches.filter(states[state]) : matches;
}

function sortItems(items, { sortBy, descending }, columns) {
  const sortKey = columns.find((column) => column.label === sortBy)?.sortKey;
  if (!sortKey) {
    return items;
  }
  const compare = (a, b) => (typeof a === "string" ? compareText(a, b) : a - b);
  const direction = descending ? -1 : 1;
  return items.toSorted((a, b) => direction * compare(sortKey(a), sortKey(b)));
}

function filterFields({ filter, state }, { noun, states, filterLabel = `Filter ${noun}s` }) {
  const option = (name) => h("option", { selected: name === state }, name);
  return [
    h("label", { class: "filter" }, filterLabel,
      h("input", { name: "filter", type: "search", value: filter, autocomplete: "off", spellcheck: "false" })),
    states && h("label", {}, "Show",
      h("select", { name: "state", autocomplete: "off" }, ["all", ...Object.keys(states)].map(option))),
  ];
}

function pager(page, pageCount) {
  // A button with the `disabled` attribute would lose the keyboard focus on the first and last page.
  const button = (label, target) => {
    const isDisabled = target < 0 || target >= pageCount;
    return h("button", { type: "button", "data-page": target, "aria-disabled": isDisabled && "true" }, label);
  };
  return h("div", { class: "pager", role: "group", "aria-label": "Pages" },
    button("Previous", page - 1),
    h("span", {}, `Page ${number(page + 1)} of ${number(pageCount)}`),
    button("Next", page + 1));
}

function tableElement(rows, { filter, sortBy, descending }, { caption, columns }) {
  const query = queryOf(filter);
  const header = ({ label, sortKey, numeric }) => {
    const order = label === sortBy && (descending ? "descending" : "ascending");
    return h("th", { scope: "col", class: numeric && "numeric", "aria-sort": order },
      sortKey ? h("button", { type: "button", "data-sort": label }, label) : label);
  };
  const row = (item) => h("tr", {}, columns.map(({ label, cell, numeric }, index) => (index === 0
    ? h("th", { scope: "row" }, cell(item, query))
    : h("td", { class: numeric && "numeric", "data-label": label }, h("span", {}, cell(item, query))))));
  return h("div", { class: "table" },
    h("table", {},
      h("caption", {}, caption),
      h("thead", {}, h("tr", {}, columns.map(header))),
      h("tbody", {}, rows.map(row))));
}

/** Handles the controls of all tables within `root`. `announce` passes the result on to screen readers. */
export function handleTableEvents(root, render, announce) {
  const update = (control, change) => {
    const container = control.closest("[data-table]");
    change(settingsById.get(container.dataset.table));
    render();
    const texts = [".total", ".pager span"].map((selector) => container.querySelector(selector)?.textContent);
    announce(texts.filter(Boolean).join(". "));
  };
  root.addEventListener("input", ({ target }) => {
    if (target.closest("[data-table]")) {
      update(target, (settings) => Object.assign(settings, { [target.name]: target.value, page: 0 }));
    }
  });
  root.addEventListener("click", ({ target }) => {
    const { sort, page } = target.dataset;
    if (sort !== undefined) {
      update(target, (settings) => {
        Object.assign(settings, { sortBy: sort, descending: settings.sortBy === sort && !settings.descending, page: 0 });
      });
    } else if (page !== undefined && !target.hasAttribute("aria-disabled")) {
      // Continue at the top of the new page, even if the button below the table was used.
      const buttonIndex = target.previousElementSibling ? 1 : 0;
      const topButton = target.closest("[data-table]").querySelectorAll(".pager button")[buttonIndex];
      update(target, (settings) => Object.assign(settings, { page: Number(page) }));
      topButton.focus();
    }
  });
}
