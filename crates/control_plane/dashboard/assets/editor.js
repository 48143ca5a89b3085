// Tracks the draft on an app's page. The draft is only in the page's fields: nothing goes into the browser's storage.
// `script.js` sends the form, and `src/pages/apps/draft.rs` describes its fields.

const editor = /** @type {HTMLElement} */ (document.querySelector("[data-editor]"));
const filter = /** @type {HTMLInputElement} */ (editor.querySelector("[type=search]"));
const table = /** @type {HTMLTableSectionElement} */ (editor.querySelector("tbody"));
/** Null if the user may only read. */
const form = table.closest("form");
let addedRows = 0;

/** @param {HTMLTableRowElement} row */
function findDeletion(row) {
  return /** @type {HTMLInputElement | null} */ (row.querySelector("[name^='delete:']"));
}

/**
 * Returns the label of a row's change, or an empty string if it has none.
 * @param {HTMLTableRowElement} row
 */
function describeChange(row) {
  const area = row.querySelector("textarea");
  if (row.matches("[data-new]")) return area?.value || row.querySelector("input")?.value ? "Added" : "";
  if (findDeletion(row)?.disabled === false) return "Deleted";
  return area && area.value !== area.defaultValue ? "Changed" : "";
}

function listChangedRows() {
  return [...table.rows].filter(describeChange);
}

/**
 * @param {ParentNode} parent
 * @param {string} selector
 * @param {boolean} isShown
 */
function toggle(parent, selector, isShown) {
  parent.querySelector(selector)?.toggleAttribute("hidden", !isShown);
}

/** @param {HTMLTableRowElement} row */
function markRow(row) {
  const change = describeChange(row);
  row.dataset.change = change.toLowerCase();
  if (row.matches("[data-new]")) return;

  row.querySelector("[data-state]")?.replaceChildren(change);
  for (const selector of ["[data-state]", "[data-undo]"]) toggle(row, selector, change !== "");
  toggle(row, "[data-delete]", change === "");
  row.querySelector("textarea")?.toggleAttribute("disabled", change === "Deleted");
}

function updateBar() {
  const count = listChangedRows().length;
  toggle(editor, "[data-bar]", count > 0);
  editor.querySelector("[data-review]")?.replaceChildren(`Review ${count} ${count === 1 ? "change" : "changes"}`);
}

/** The rows of the draft stay visible, so that nothing unseen is sent. */
function applyFilter() {
  const wanted = filter.value.trim().toUpperCase().replaceAll("-", "_");
  for (const row of table.rows) row.hidden = !(row.dataset.variable?.toUpperCase().includes(wanted) ?? true) && !describeChange(row);
  toggle(editor, "[data-empty]", [...table.rows].every((row) => row.hidden));
}

/** @param {string} name */
function addRow(name, isPlain = false) {
  const row = editor.querySelector("template")?.content.querySelector("tr")?.cloneNode(true);
  if (!(row instanceof HTMLTableRowElement)) return;

  addedRows += 1;
  for (const element of row.querySelectorAll("*")) {
    for (const attribute of element.attributes) {
      if (attribute.name === "name") attribute.value = attribute.value.replace("#", String(addedRows));
      if (["id", "for", "aria-describedby"].includes(attribute.name)) attribute.value = `n${addedRows}${attribute.value}`;
    }
  }
  table.insertBefore(row, table.querySelector("tr:not([data-new])"));

  const nameField = /** @type {HTMLInputElement} */ (row.querySelector("input"));
  nameField.value = name;
    if (isPlain) /** @type {HTMLElement | null} */ (row.querySelector("[type=checkbox]"))?.click();
  (name ? row.querySelector("textarea") : nameField)?.focus();
  markRow(row);
  updateBar();
  applyFilter();
}

/** @param {HTMLTableRowElement} row */
function undoRow(row) {
  if (row.matches("[data-new]")) return row.remove();

  const [area, deletion] = [row.querySelector("textarea"), findDeletion(row)];
  if (deletion) deletion.disabled = true;
  if (area) area.value = area.defaultValue;
  markRow(row);
}

/** @param {HTMLButtonElement} button */
function handleClick(button) {
  const row = button.closest("tr");
  const deletion = row && findDeletion(row);
  if (button.matches("[data-add]")) addRow("");
  if (button.matches("[data-discard]") && confirm("Discard your changes?")) listChangedRows().forEach(undoRow);
  if (button.matches("[data-undo]") && row) {
    undoRow(row);
    (row.isConnected ? row.querySelector("textarea") : filter)?.focus();
  }
  if (button.matches("[data-delete]") && deletion) {
    deletion.disabled = false;
    markRow(row);
    /** @type {HTMLElement | null} */ (row.querySelector("[data-undo]"))?.focus();
  }
  // Like typing, these outdate the review and its answers.
  if (button.matches("[data-discard], [data-undo], [data-delete]")) {
    form?.querySelector("[name=store]")?.dispatchEvent(new Event("input", { bubbles: true }));
  }
  updateBar();
}

editor.addEventListener("click", ({ target }) => {
  const button = target instanceof Element ? target.closest("button") : null;
  if (button) handleClick(button);
});

table.addEventListener("input", ({ target }) => {
  const row = target instanceof Element ? target.closest("tr") : null;
  if (!row) return;
  if (target instanceof HTMLInputElement && target.type === "checkbox") {
    row.querySelector("[data-reveal]")?.setAttribute("aria-pressed", String(target.checked));
  }
  markRow(row);
  updateBar();
});

// Enter opens the review. It breaks a line only with Shift, or in a value that has several lines.
table.addEventListener("keydown", (event) => {
  const { target } = event;
  if (event.key !== "Enter" || event.shiftKey || event.isComposing || target instanceof HTMLButtonElement) return;
  if (target instanceof HTMLAnchorElement || (target instanceof HTMLTextAreaElement && target.value.includes("\n"))) return;

  event.preventDefault();
  if (target instanceof HTMLInputElement && target.type === "text") target.closest("tr")?.querySelector("textarea")?.focus();
  else if (listChangedRows().length > 0) form?.requestSubmit();
});

form?.addEventListener("formdata", ({ formData }) => {
  for (const row of table.rows) {
    if (describeChange(row)) continue;
    for (const field of row.querySelectorAll("[name]")) formData.delete(field.getAttribute("name") ?? "");
  }
});

filter.addEventListener("input", applyFilter);
filter.form?.addEventListener("submit", (event) => filter.form?.matches("[data-complete]") && event.preventDefault());

addEventListener("beforeunload", (event) => {
  if (listChangedRows().length > 0 && !form?.matches("[data-sent]")) event.preventDefault();
});

applyFilter();
const query = new URLSearchParams(location.search);
const missingName = query.get("add");
if (missingName) addRow(missingName, query.has("plain"));
