// Sends forms in the background, keeps values out of the browser's memory of a page, and renews what changes by itself. The server renders
// everything that people read, so this script only moves parts of pages around.

/** A poll that finds nothing new waits longer each time, between these bounds in milliseconds. */
const POLL_LEAST = 150;
const POLL_MOST = 3000;
const RENEW_EVERY = 1000;
/** The node answers or refuses every request well within this time. */
const ANSWER_WITHIN = 45_000;

/**
 * Sends a request, and parses the answer as a page. Unlike `DOMParser`, this needs no exception from the policy on trusted types.
 * @param {string} url
 * @param {FormData} [form]
 * @returns {Promise<XMLHttpRequest>} Its status is 0 if no answer came.
 */
function send(url, form) {
  return new Promise((resolve) => {
    const request = new XMLHttpRequest();
    request.open(form ? "POST" : "GET", url);
    request.setRequestHeader("X-Cinnabar-Script", "yes");
    request.responseType = "document";
    request.timeout = ANSWER_WITHIN;
    request.onloadend = () => resolve(request);
    request.send(form);
  });
}

/**
 * Returns the part of an answer that is meant for this page, or else a message that there was none.
 * @param {XMLHttpRequest} answer
 * @returns {Element[]}
 */
function liftPart(answer) {
  const part = answer.responseXML?.getElementById("part");
  if (part) return [...part.children];
    if (answer.status === 413) return [makeAlert("A proxy rejected this form as too large (413). In nginx, raise client_max_body_size.")];
    const cause = answer.status ? `A proxy returned status ${answer.status}` : "The dashboard is not responding";
    return [makeAlert(`${cause}. Your input is preserved, and it is safe to retry.`)];
}

/** @param {string} text */
function makeAlert(text) {
  const message = document.createElement("p");
  message.className = "callout bad";
  message.setAttribute("role", "alert");
  message.textContent = text;
  return message;
}

/** @param {number} milliseconds */
async function pauseAndWaitUntilVisible(milliseconds) {
  await new Promise((resolve) => setTimeout(resolve, milliseconds));
  while (document.hidden) await new Promise((resolve) => document.addEventListener("visibilitychange", resolve, { once: true }));
}

/**
 * @param {ParentNode} parent
 * @param {string} selector
 */
function findAll(parent, selector) {
  return /** @type {HTMLElement[]} */ ([...parent.querySelectorAll(selector)]);
}

/**
 * @param {HTMLFormElement} form
 * @param {string} name
 */
function findField(form, name) {
  return /** @type {HTMLInputElement | null} */ (form.querySelector(`[name="${CSS.escape(name)}"]`));
}

/** @param {HTMLFormElement} form */
function renewRequestId(form) {
  const field = findField(form, "request_id");
  if (field) field.value = [...crypto.getRandomValues(new Uint8Array(16))].map((byte) => byte.toString(16).padStart(2, "0")).join("");
}

/** The buttons of each form's last attempt. An answer to a question is sent together with them. */
const pressed = /** @type {WeakMap<HTMLFormElement, HTMLButtonElement[]>} */ (new WeakMap());
/** The fields of each form's previews that the user has edited. The next preview gets their input. */
const edited = /** @type {WeakMap<HTMLFormElement, Set<HTMLInputElement>>} */ (new WeakMap());

/**
 * @param {HTMLFormElement} form
 * @param {HTMLElement | null} button
 * @returns {Promise<void>}
 */
async function submit(form, button) {
    if (form.ariaBusy) return;
    const fields = new FormData(form);
    const buttons = button?.matches("[data-again]") ? (pressed.get(form) ?? []) : [];
    if (button instanceof HTMLButtonElement) buttons.push(button);
    pressed.set(form, buttons);
    for (const { name, value } of buttons) if (name) fields.append(name, value);
  // A value that was typed and then left for another source stays in the browser.
  for (const field of findAll(form, "[data-value]")) if (!field.offsetParent) fields.delete(field.getAttribute("name") ?? "");
  form.ariaBusy = "true";
  form.removeAttribute("data-edited");
  const answer = await send(form.getAttribute("action") ?? "", fields);
  const next = answer.getResponseHeader("Location");
  form.toggleAttribute("data-sent", answer.status === 204);
  if (answer.status === 204 && next) return location.assign(next);
  form.ariaBusy = null;
  // A preview must be of what the form has now, because confirming it sends the form again.
  if (form.matches("[data-edited]") && answer.responseXML?.querySelector("[data-preview]")) return submit(form, null);
  // After an error, the preview keeps its input, and the button for another attempt.
    const hasFailed = answer.status === 0 || answer.status >= 400;
    const preview = hasFailed && buttons.some((button) => button.matches("[data-confirm]")) ? findAll(form, "[data-preview]") : [];
    // An answer outlasts the next question, unless that asks for it again.
    const askedAgain = findAll(answer.responseXML ?? form, "#part [type=checkbox]").map((box) => box.getAttribute("name"));
    const answers = findAll(form, ".outcome .check:has(:checked), .outcome [type=hidden]").filter(
        (field) => !field.closest("[data-preview]") && !askedAgain.includes(field.querySelector("input")?.name ?? ""),
    );
    showOutcome(form, [...preview, ...answers, ...liftPart(answer)]);
    if (form.matches("[data-edited]")) withdrawQuestions(form);
}

/**
 * Removes the questions and their answers, which were about the form as it was.
 * @param {HTMLFormElement} form
 */
function withdrawQuestions(form) {
    const selector = "[data-question], .outcome > :not([data-preview]):has([type=checkbox]), .outcome > [type=hidden]";
    for (const outdated of findAll(form, selector)) outdated.remove();
}

/** @param {HTMLFormElement} form */
function restorePreviewInput(form) {
    for (const old of edited.get(form) ?? []) {
        for (const field of /** @type {HTMLInputElement[]} */ (findAll(form, `[data-preview] [name="${CSS.escape(old.name)}"]`))) {
            if (field.type !== "checkbox") field.value = old.value;
            else if (field.value === old.value) field.checked = old.checked;
        }
    }
}

/**
 * @param {HTMLFormElement} form
 * @param {Element[]} parts
 */
function showOutcome(form, parts) {
  const outcome = form.querySelector(".outcome");
  outcome?.replaceChildren(...parts);
    restorePreviewInput(form);
  const dialog = outcome?.closest("dialog");
  if (dialog && !dialog.open) dialog.showModal();
  for (const field of findAll(form, "[aria-invalid]")) field.ariaInvalid = null;
  // The cluster remembers a refusal under its request id. If the outcome is unknown, the id must stay, so that a retry changes nothing twice.
  if (form.querySelector("[data-refused]")) renewRequestId(form);
  const wrong = findField(form, findAll(form, "[data-field]")[0]?.dataset.field ?? "");
  if (wrong) wrong.ariaInvalid = "true";
  wrong?.closest("[data-override]")?.removeAttribute("hidden");
  wrong?.closest("details")?.setAttribute("open", "");
    outcome?.lastElementChild?.scrollIntoView({ block: "nearest" });
  // A second Enter must not confirm what the first one has asked.
  (wrong ?? findAll(form, "[data-question]")[0] ?? findAll(form, ".review[open] > header button, .outcome button, .outcome [type=checkbox]:not(:checked)")[0])?.focus();
}

/** @param {HTMLTextAreaElement} area */
function describeValue(area) {
  // The blanks around the lines of an import belong to no value.
  const text = area.form && findField(area.form, "format") ? area.value.trim() : area.value;
  const [bytes, lines] = [new Blob([text]).size, text.replace(/\n$/, "").split("\n").length];
  const facts = [`${bytes.toLocaleString("en")} ${bytes === 1 ? "byte" : "bytes"}`];
  if (lines > 1) facts.push(`${lines} lines`);
  if (/^\s/.test(text)) facts.push("begins with whitespace");
  if (/\s$/.test(text)) facts.push(text.endsWith("\n") ? "ends with a line break" : "ends with whitespace");
  const field = area.parentElement ?? area;
  for (const size of findAll(field, "[data-size]")) size.textContent = text ? facts.join(", ") : "";
  for (const trim of findAll(field, "[data-trim]")) trim.hidden = text === text.trim();
}

/** @type {Record<string, (text: string) => string[]>} */
const FILTERS = {
  lines: (text) => text.split(/\s*\n\s*/),
  words: (text) => text.split(/[ ,]+/),
  head: (text) => text.split("/", 1),
  tail: (text) => [text.slice(text.indexOf("/") + 1)],
  remainder: (text) => [String(Math.round((100 - Number(text)) * 100) / 100)],
  file: () => ["FILE"],
};

/** @param {string} text */
function quoteForShell(text) {
  if (/^[\w./@:=,-]+$/.test(text)) return text;
  const escape = (/** @type {string} */ invisible) => `'$'\\U${invisible.codePointAt(0)?.toString(16).padStart(8, "0")}''`;
  return `'${text.replaceAll("'", "'\\''").replace(/\p{C}/gu, escape)}'`;
}

/**
 * Returns the shell words for one placeholder of a command template. `src/ui/command_template.rs` describes the syntax.
 * @param {HTMLFormElement} form
 * @param {string} placeholder
 */
function expandPlaceholder(form, placeholder) {
  const [name, operator, operand] = placeholder.split(/([=|:])/);
  const named = /** @type {HTMLInputElement[]} */ (findAll(form, `[name="${name}"]:not(textarea[data-value])`));
  const otherTabs = findAll(form, ".way").filter((way) => getComputedStyle(way).display === "none");
  const active = named.filter((field) => !otherTabs.some((way) => way.contains(field)));
  const chosen = active.filter((field) => field.checked || !["radio", "checkbox"].includes(field.type));
  const values = chosen.map((field) => field.files?.[0]?.name ?? field.value.trim()).filter(Boolean);
  const sort = (/** @type {string | undefined} */ list) => (named[0]?.type === "checkbox" ? list?.split(",").sort().join() : list);
  if (sort(findField(form, `old_${name}`)?.value) === sort(values.join())) return [];
  if (operator === "=") return values.join() === operand ? [""] : [];
  if (active.length === 0) return [];
  // A name with `=` is a pasted line of a .env file, which includes the value.
  if (name === "name" && values[0]?.includes("=")) return ["NAME"];
  if (operator === "|" && values.length === 0) values.push(operand);
  return (operator === ":" ? values.flatMap(FILTERS[operand]).filter(Boolean) : values).map(quoteForShell);
}

/** @param {HTMLFormElement} form */
function updateCommand(form) {
  const code = form.querySelector("footer .command code");
  if (!code || !form.dataset.command) return;
  code.textContent = form.dataset.command.replace(/\[(.*?)\]|\{((\w+).*?)\}/g, (_, /** @type {string} */ group, placeholder, name) => {
    if (placeholder) return expandPlaceholder(form, placeholder)[0] ?? name.toUpperCase();
    const parts = group.split(/[{}]/).map((part, index) => (index % 2 ? expandPlaceholder(form, part) : [part]));
    return parts.reduce((starts, words) => starts.flatMap((start) => words.map((word) => start + word))).join("");
  });
}

/** Back would show typed values and new tokens again, whatever the headers say. */
function wipe() {
  for (const field of findAll(document, "[data-value], [type=password], [data-name] input")) {
    if (field instanceof HTMLInputElement || field instanceof HTMLTextAreaElement) field.value = "";
  }
  for (const shown of findAll(document, "[data-once]")) shown.remove();
  document.querySelectorAll("form").forEach(updateCommand);
}

/** @param {HTMLFormElement} form */
async function searchChoices(form) {
  const [choices] = findAll(form, "[data-choices]");
  if (!choices) return;
  const query = new URLSearchParams({ store: findField(form, "store")?.value ?? "", search: findField(form, "search")?.value ?? "" });
  const url = `${choices.dataset.choices}&${query}`;
  choices.dataset.asked = url;
  const parts = liftPart(await send(url));
  if (choices.dataset.asked === url) choices.replaceChildren(...parts);
  updateCommand(form);
}

/**
 * Asks how far a change has come, until it is everywhere.
 * @param {HTMLElement} shown
 */
async function poll(shown) {
  for (let pause = 0; shown.dataset.poll; pause = Math.min(Math.max(pause * 1.3, POLL_LEAST), POLL_MOST)) {
    await pauseAndWaitUntilVisible(pause);
    const answer = await send(shown.dataset.poll);
    const [part] = liftPart(answer);
    shown.classList.toggle("stale", answer.status !== 200);
    if (answer.status >= 400 && answer.status < 429) return;
    if (answer.status !== 200 || !(part instanceof HTMLElement) || part.isEqualNode(shown)) continue;
    shown.replaceWith(part);
    shown = part;
  }
}

/**
 * Whether replacing the region would disturb the visitor.
 * @param {HTMLElement} region
 */
function isInUse(region) {
    const selection = getSelection();
    const isSelected = !selection?.isCollapsed && selection?.containsNode(region, true);
    return isSelected || region.querySelector(":focus-visible, :active, dialog[open], [name=secrets]:checked");
}

/** Loads this page again and again, and takes over its changing regions. They change together, so that they show one state. */
async function renewRegions() {
    while (document.querySelector("[data-renewed]")) {
        await pauseAndWaitUntilVisible(RENEW_EVERY);
        const answer = await send(location.pathname + location.search);
        if (answer.status === 401) return location.reload();
        const regions = findAll(document, "[data-renewed]");
        for (const region of regions) region.classList.toggle("stale", answer.status !== 200 && !region.matches("small"));
        if (answer.status !== 200 || regions.some(isInUse)) continue;

        for (const region of regions) {
            const fresh = answer.responseXML?.getElementById(region.id);
            // An editor is no region, because it holds the draft. Without a draft, it can follow too.
            const hasSettled = !fresh?.matches("[data-renewed]") && document.querySelector("[data-editor]");
            if (hasSettled && !document.querySelector("[data-bar]:not([hidden]), dialog[open]")) return location.reload();

            for (const details of fresh?.querySelectorAll("details") ?? []) {
                const before = document.getElementById(details.id);
                if (before instanceof HTMLDetailsElement) details.open = before.open;
            }
            if (!fresh) region.remove();
            else if (!fresh.isEqualNode(region)) region.replaceWith(fresh);
        }
    }
}

/** Moves the code of a sign-in link from the address into the form. */
function takeCode() {
  const field = document.querySelector("[data-link] [name=code]");
  if (!(field instanceof HTMLInputElement) || !location.hash) return;
  field.value = location.hash.slice(1);
  history.replaceState(null, "", location.pathname);
  for (const way of findAll(document, "[data-link], [data-no-link]")) way.hidden = !way.matches("[data-link]");
  findAll(document, "[data-link] .outcome")[0]?.replaceChildren();
  findAll(document, "[data-link] button")[0]?.focus();
}

/** @param {HTMLButtonElement} button */
async function copy(button) {
  const code = button.previousElementSibling;
  if (!code) return;
  try {
    await navigator.clipboard.writeText(code.textContent ?? "");
    button.textContent = "Copied";
    setTimeout(() => (button.textContent = "Copy"), 1500);
  } catch {
    getSelection()?.selectAllChildren(code);
  }
}

/**
 * Browsers copy and drag the bullets of a masked textarea. This hands over the real text.
 * @param {ClipboardEvent | DragEvent} event
 */
function transferUnmasked(event) {
  const area = event.target;
  if (!(area instanceof HTMLTextAreaElement) || !area.closest(".masked") || area.selectionStart === area.selectionEnd) return;
  const data = event instanceof DragEvent ? event.dataTransfer : event.clipboardData;
  data?.clearData();
  data?.setData("text/plain", area.value.slice(area.selectionStart, area.selectionEnd));
  if (event.type !== "dragstart") event.preventDefault();
  // Unlike `setRangeText`, this can be undone.
  if (event.type === "cut") document.execCommand("delete");
}

document.addEventListener("copy", transferUnmasked);
document.addEventListener("cut", transferUnmasked);
document.addEventListener("dragstart", transferUnmasked);

// In a password field, browsers ignore these keys silently, and the clipboard keeps its previous content.
document.addEventListener("keydown", ({ target, key, ctrlKey, metaKey }) => {
  if (!(target instanceof HTMLInputElement) || target.type !== "password" || !(ctrlKey || metaKey) || !/^[cx]$/i.test(key)) return;
  target.form?.querySelector(".outcome")?.replaceChildren(makeAlert("Nothing was copied: browsers do not copy from a password field."));
});

document.addEventListener("submit", (event) => {
  if (!(event.target instanceof HTMLFormElement) || event.target.getAttribute("method") !== "post") return;
  event.preventDefault();
  if (!event.target.querySelector("[data-once]")) void submit(event.target, event.submitter);
});

document.addEventListener("click", ({ target }) => {
  const button = target instanceof Element ? target.closest("button") : null;
  if (!button) return;
  const area = button.closest(".field")?.querySelector("textarea");
  const dialog = document.getElementById(button.getAttribute("commandfor") ?? "");
  if (button.matches("[data-copy]")) void copy(button);
  if (button.matches("[data-confirm], [data-again]") && button.form) void submit(button.form, button);
  if (button.matches("[data-reveal]")) button.ariaPressed = String(button.ariaPressed !== "true");
  if (button.matches("[data-trim]") && area) {
    area.value = area.value.trim();
    area.dispatchEvent(new Event("input", { bubbles: true }));
    area.focus();
  }
  // Newer browsers open and close dialogs by themselves.
  if (dialog instanceof HTMLDialogElement && !Reflect.has(button, "commandForElement")) {
    if (dialog.open) dialog.close();
    else dialog.showModal();
  }
});

document.addEventListener("input", ({ target }) => {
  if (!(target instanceof HTMLInputElement || target instanceof HTMLTextAreaElement || target instanceof HTMLSelectElement) || !target.form) return;
  if (target instanceof HTMLTextAreaElement) describeValue(target);
  updateCommand(target.form);
  if (target.matches("[data-submit]")) target.form.submit();
  if (target.matches("[data-all]")) {
        for (const box of target.form.querySelectorAll("input")) if (box.name === "secrets") box.checked = target.matches(":checked");
    }
    if (target.name === "store") void searchChoices(target.form);
  if (target.matches("[data-name] input")) for (const hint of findAll(target.form, "[data-pasted]")) hint.hidden = !target.value.includes("=");
  // A confirmation or a preview is of the text as it was.
  const override = findField(target.form, "verbatim");
  if (override && target.matches("[data-value]")) override.checked = false;
  if (target instanceof HTMLInputElement && target.closest("[data-preview]")) {
        return void edited.set(target.form, (edited.get(target.form) ?? new Set()).add(target));
    }
    // The note of a proposal changes nothing that a preview shows.
    if (target.name === "note") return;
    for (const outdated of findAll(target.form, "[data-preview], [data-question]")) outdated.remove();
    if (!target.closest(".outcome")) withdrawQuestions(target.form);
    target.form.setAttribute("data-edited", "");
    if (target.closest("[data-resubmit]")) void submit(target.form, null);
});

document.addEventListener("keydown", (event) => {
  const { target } = event;
  if (event.key !== "Enter" || !(target instanceof HTMLInputElement) || target.type !== "search" || target.form?.method !== "post") return;
  event.preventDefault();
  void searchChoices(target.form);
});

// The list behind the dialog does not have the new token yet.
document.addEventListener("close", ({ target }) => target instanceof Element && target.querySelector("[data-once]") && location.reload(), true);

addEventListener("pagehide", wipe);
// A page from the browser's memory may be of a session that has ended, and its forms have been sent.
addEventListener("pageshow", (event) => event.persisted && location.reload());
addEventListener("hashchange", takeCode);

takeCode();
document.querySelectorAll("form").forEach(updateCommand);
for (const shown of findAll(document, "[data-poll]")) void poll(shown);
void renewRegions();
