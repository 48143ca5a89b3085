// Makes mistakes in Chromium, and meets faults there: `node attempts.mjs WALK LINK`. `tests/tests/clients/dashboard/attempts.rs` starts the cluster.
import assert from "node:assert/strict";
import { join } from "node:path";

import { signIn } from "./browser.mjs";
import { accounts, button, checkAccessibility, field, follow, link, page, problems, radio, run, runAsColleague, see, signInLink } from "./steps.mjs";

const dialog = page.getByRole("dialog");
const openForm = page.locator("dialog[open] form, .sheet form").first();
const readSetting = (/** @type {string} */ name) => process.env[name] ?? assert.fail(`${name} is not set`);

/** The browser logs each rejected form as an error. */
function forgetRejections() {
    problems.push(...problems.splice(0).filter((problem) => !/status of (4\d\d|50[34])|ERR_FAILED/.test(problem)));
}

/** @param {string} name */
async function takePicture(name) {
    await checkAccessibility();
    await page.screenshot({ path: join(readSetting("PICTURES"), `${name}.png`) });
}

/**
 * Fills in the open form, and submits it with one wrong field. Then corrects that field, and submits again.
 * @param {string} action The label of the button.
 * @param {Record<string, string>} input
 * @param {[label: string, wrong: string, right: string]} mistake
 * @param {string | RegExp} error
 */
async function correctMistake(action, input, [label, wrong, right], error) {
    const findField = (/** @type {string} */ name) => openForm.getByLabel(name, { exact: true }).filter({ visible: true });
    const submit = openForm.getByRole("button", { name: action, exact: true });
    const typed = Object.entries({ ...input, [label]: wrong });
    for (const [name, value] of typed) await findField(name).fill(value);
    await submit.click();
    await openForm.getByRole("alert").filter({ hasText: error }).waitFor();

    for (const [name, value] of typed) assert.equal(await findField(name).inputValue(), value, `${name} has lost its input`);
    assert.equal(await findField(label).getAttribute("aria-invalid"), "true", `${label} is not marked`);
    await findField(label).fill(right);
    await submit.click();
}

/**
 * Like `correctMistake`, for a form that leads to another page with this notice.
 * @param {string} notice
 * @param {Parameters<typeof correctMistake>} attempt
 */
async function succeedAtSecondAttempt(notice, ...attempt) {
    await Promise.all([page.waitForEvent("load"), correctMistake(...attempt)]);
    await see(notice);
}

/**
 * Opens a dialog, whose form works at the second attempt.
 * @param {string} opener
 * @param {Parameters<typeof succeedAtSecondAttempt>} attempt
 */
async function inDialog(opener, ...attempt) {
    await button(opener).click();
    await succeedAtSecondAttempt(...attempt);
}

async function openShop() {
    await signIn(page, signInLink);
    await follow(accounts, link("shop"), link("Apps"));
}

async function appForms() {
    await openShop();
    await follow(link("Create app"));
    await correctMistake("Preview", { "Lines to import": "PORT=80\nDB=first" }, ["Name", "taken", "blog"], "An app named taken already exists");
    await field("PORT is plain").check();

    // The tick outlasts an edit, another preview, and an error at the confirmation.
    await field("Project").fill("blog");
    await button("Preview").click();
    await field("DB is plain").waitFor();
    runAsColleague("app create blog");
    await button("Create app").click();
    await see("An app named blog already exists");
    assert(await field("PORT is plain").isChecked());
    await field("Name").fill("wiki");
    await button("Preview").click();
    await follow(button("Create app"));
    assert.equal(await field("New value of PORT").inputValue(), "80");

    await inDialog("Rename", "Changes saved", "Rename", {}, ["New name", "taken", "docs"], /taken/);
    await inDialog("Edit", "Changes saved", "Save", {}, ["Project", "no blanks", "docs"], "Project: ");

    await follow(link("Import"));
    await field("Overwrite existing secrets").check();
    await correctMistake("Preview", {}, ["Lines to import", "no name", "DB=second\nHOST=db1"], "The input is invalid");
    await field("HOST is plain").check();
    runAsColleague("secret set docs/DB", "theirs");
    await button("Import 2 secrets").click();
    await see("A secret has changed since the preview");
    await button("Preview").click();
    await see("Replaces v2");
    await follow(button("Import 2 secrets"));
    assert.equal(await field("New value of HOST").inputValue(), "db1");

    await button("Add variable").click();
    await page.keyboard.type("EMPTY");
    await button("Review 1 change").click();
    await see("EMPTY: Not saved: the value is empty");
    await button("Review again").waitFor();
    await takePicture("review-error");
    await field("Save this value anyway").check();
    await follow(button("Save 1 change"));

    await button("Delete").click();
    await see("Its programs can no longer read their variables");
    await follow(dialog.getByRole("button", { name: "Delete", exact: true }), button("Undo"));
    await see("App restored");
}

async function rollouts() {
    runAsColleague("rollout default docs --stages 100% --soak 1h");
    await page.reload();
    await field("New value of DB").fill("staged");
    await button("Delete EMPTY").click();
    await button("Review 2 changes").click();
    await see("cannot be rolled out in stages");
    await field("Skip the rollout, and change all edges at once").check();
    await button("Save 2 changes").waitFor();
    await field("Skip the rollout, and change all edges at once").uncheck();
    await see("cannot be rolled out in stages");
    await button("Back").click();
    await button("Undo the change to EMPTY").click();
    await button("Review 1 change").click();
    await follow(button("Save 1 change"));
    await see("A newer value is rolling out");
    await takePicture("app-rollout");

    await button("Abort").click();
    await follow(dialog.getByRole("button", { name: "Abort" }));
    await button("Retry").click();
    await follow(dialog.getByRole("button", { name: "Retry" }), link("DB"));
    await see("A newer version is rolling out");

    // The whole page follows the end of the rollout.
    runAsColleague("rollout promote docs/DB");
    await see("Live on 1 of 1 edge");
    assert.doesNotMatch(await page.locator("#secret").innerText(), /rolling out|Soaking|Candidate|Pending/);
}

async function secretForms() {
    await follow(link("Secrets"));
    await inDialog("Create store", "Store created", "Create", { Project: "keys" }, ["Name", "default", "keys"], "already exists");
    await follow(link("Create secret"));
    await succeedAtSecondAttempt("Secret saved", "Save", { "Value as text": "one", Comment: "kept" }, ["Name", "no blanks", "KEY"], "Name: ");
    await inDialog("Duplicate", "Secret duplicated", "Save", { Comment: "a copy" }, ["Name", "KEY", "COPY"], "already exists");
    await follow(link("Edit"));
    await succeedAtSecondAttempt("Changes saved", "Save", { Comment: "edited" }, ["Rotate every", "often", "90d"], "Enter a duration");
    await follow(link("Delete"));
    await succeedAtSecondAttempt("Secret deleted", "Delete", {}, ["Type COPY to confirm", "KEY", "COPY"], "Nothing was deleted");
    await follow(button("Undo"), link("Services"));

    await inDialog("Create service", "Service created", "Create", {}, ["Name", "taken", "job"], "A service named taken already exists");
    for (const [secret, wrong, right] of [["KEY", "no blanks", "FIRST"], ["COPY", "FIRST", "SECOND"]]) {
        await follow(link("Add"));
        await field("Store").selectOption("keys");
        await radio(secret).check();
        await succeedAtSecondAttempt("Binding added", "Add binding", {}, ["Variable name", wrong, right], /Variable name|binding named FIRST/);
    }
    await button("Create token").click();
    await correctMistake("Create", { Name: "job-1" }, ["Expires in", "soon", "1h"], "Enter a duration");
    await see("Copy the token now");
    await follow(button("Close"), link("keys/KEY"), link("New value"));
    await radio("In stages").check();
    await succeedAtSecondAttempt("with a rollout", "Save", { "Value as text": "two", "Soak time": "1h" }, ["Stages", "often", "100%"], /^\s*Stages/);

    // An answer outlasts the next question, but not an edit.
    await follow(link("New value"));
    runAsColleague("secret set keys/KEY --stages 100% --soak 1h", "theirs");
    await field("Value as text").fill("three");
    await button("Save").click();
    await field("Replace version 3 anyway").check();
    await field("Value as text").fill("four");
    await field("Replace version 3 anyway").waitFor({ state: "detached" });
    await button("Save").click();
    await field("Replace version 3 anyway").check();
    await button("Save").click();
    await follow(button("Go ahead"));
    await see("New value saved");

    await follow(link("keys"), link("Scopes"));
    await field("Workers").uncheck();
    await field("Containers").check();
    await button("Save").dblclick();
    await see("FIRST of job");
    await takePicture("question");
    assert(await field("Containers").isChecked());
    await follow(button("Go ahead"));

    await field("Select COPY").check();
    await follow(button("Delete selected"));
    await succeedAtSecondAttempt("Secrets deleted", "Delete", {}, ["Type keys to confirm", "COPY", "keys"], "Nothing was deleted");

    runAsColleague("store delete keys --force --yes");
    await follow(link("Secrets"), link("Deleted"));
    await inDialog("Restore", "Store restored", "Restore", {}, ["Name", "default", "keys"], "Enter another name");

    await follow(link("Secrets"), link("Compare stores"));
    await button("Copy selected").click();
    await see("Tick the names to copy");
    await field("Select TAKEN").check();
    await field("From").selectOption("default");
    await field("To").selectOption("blog");
    await follow(button("Copy selected"));
    await see("Secrets copied");

    await follow(link("Services"), link("shop"), link("Settings"), link("Add"));
    await field("Store").selectOption("default");
    await radio("TAKEN").check();
    await succeedAtSecondAttempt("Deployment created", "Deploy", {}, ["Variable name", "", "KEY"], "Enter a variable name");
    await follow(link("Deployments"));
    await inDialog("Split traffic", "Deployment created", "Deploy", { Message: "half" }, ["Share in percent", "half", "50"], "Enter a share");
}

async function accessForms() {
    await follow(link("Access"));
    const grant = { Member: "cy@example.com", "Expires in": "4h" };
    await inDialog("Grant role", "Member created", "Grant", grant, ["Limit to store", "nowhere", "default"], "nowhere");
    await inDialog("Grant role", "Member created", "Grant", { Member: "pipeline" }, ["Expires in", "soon", "30d"], "Enter a duration");

    await follow(link("Tokens"));
    await button("Create token").click();
    await radio("A specific role").check();
    await correctMistake("Create", { Name: "aaa" }, ["Limit to project", "no blanks", "docs"], "Project: ");
    await see("It expires in 90 days");
    await follow(button("Close"));
    await button("Roll").click();
    await correctMistake("Roll", { "New token expires in": "7d" }, ["Grace period", "a while", "5m"], "Enter a duration");
    await see("It expires in 7 days");
    await follow(button("Close"), link("Issuers"));

    await button("Add issuer").click();
    await radio("Paste them").check();
    await succeedAtSecondAttempt("Issuer saved", "Add", { Name: "github" }, ["Key set", "{}", readSetting("KEYS")], "Key set");
    const rule = { Name: "deploy", Member: "pipeline" };
    await inDialog("Add rule", "Rule added", "Add", rule, ["Claims", "event_name=push", "repository_id = 1\nevent_name = push"], /claim|repository/);

    await follow(link("Quota"));
    await inDialog("Change quota", "Changes saved", "Save", { Secrets: "500" }, ["Value size in bytes", "99999999", "2000"], /too large/i);

    await follow(link("People"));
    await field("Person").fill("cy");
    await follow(button("Review access"), link("cy@example.com"));
    await button("Offboard").click();
    await follow(dialog.getByRole("button", { name: "Offboard" }));
    await see("Their own access is removed");
}

/** Each tab stays in its account, and the audit log covers both. */
async function twoAccounts() {
    const first = page.url().replace(/\/people.*/, `/accounts/${readSetting("ACCOUNT")}/apps`);
    await follow(accounts);
    await inDialog("Create account", "Account created", "Create", {}, ["Name", "shop", "second"], "already exists");
    const other = await page.context().newPage();
    await other.goto(first);
    await other.close();
    await follow(link("Apps"));
    await see("No apps yet");

    await follow(link("Audit"));
    await field("Secret").fill("docs/DB");
    await follow(button("Filter"));
    await page.locator("summary").filter({ hasText: "docs/DB" }).first().click();
    await takePicture("audit-entry");

    await follow(accounts);
    await page.getByRole("row", { name: /^second/ }).getByRole("button", { name: "Rename" }).click();
    await succeedAtSecondAttempt("Changes saved", "Rename", {}, ["New name", "shop", "third"], "already exists");
    forgetRejections();
}

/** @param {string} token */
async function signInWithToken(token) {
    await page.goto(`${readSetting("ORIGIN")}/sign-in`);
    await field("Or paste a token").fill(token);
    await follow(button("Sign in with the token"));
}

/** A member whose only role is to see one protected app proposes a change. An approver finds it on the home page. */
async function oneRole() {
    await signInWithToken(readSetting("DEVELOPER"));
    assert.deepEqual(await page.locator("main [title]").evaluateAll((apps) => apps.map((app) => app.getAttribute("title"))), ["shop"]);
    await follow(page.getByTitle("shop"));
    const offered = await page.locator("main").getByRole("button").allInnerTexts();
    assert.deepEqual([...new Set(offered)].sort(), ["Add variable", "Copy", "Delete"]);

    await field("New value of DB").fill("proposed");
    await button("Review 1 change").click();
    await field("Note for the approvers").fill("n".repeat(501));
    await button("Propose 1 change").click();
    await see("at most 500 bytes");
    await field("Note for the approvers").fill("ticket-7");
    await takePicture("propose");
    await follow(button("Propose 1 change"));
    await see("ticket-7");
    assert.equal(await button("Approve").count(), 0);

    for (const approver of ["ANA", "BEN"]) {
        await signInWithToken(readSetting(approver));
        await see("Waits for you");
        await takePicture("home-waiting");
        await follow(page.getByRole("link", { name: /shop\/DB/ }));
        await takePicture("proposal");
        await button("Approve").click();
        await follow(dialog.getByRole("button", { name: "Approve" }));
    }
    await see("Approved, and applied");
    forgetRejections();
}

/** One save loses its answer, and another one its leader. Each is applied once. */
async function failover() {
    await signInWithToken(readSetting("TOKEN"));
    /** @type {((route: import("playwright-core").Route) => Promise<void>)[]} */
    const faults = [
        (route) => route.fetch().then(() => route.abort()),
        (route) => (process.kill(Number(readSetting("LEADER_PID")), "SIGKILL"), route.continue()),
    ];

    await page.goto(page.url().replace(/\/accounts\/.*/, `/accounts/${readSetting("ACCOUNT")}/apps/worker/shop`));
    for (const [number, fault] of faults.entries()) {
        await field("New value of DB").fill(`saved-${number}`);
        await button("Review 1 change").click();
        await button("Save 1 change").waitFor();
        await page.route("**/values", fault, { times: 1 });

        const retry = page.getByText(/It is safe to try again|it is safe to retry/);
        const saved = page.locator("body:not(:has(dialog[open]))").getByText("Changes saved");
        do {
            await button("Save 1 change").click();
            await page.locator("form[aria-busy]").waitFor({ state: "detached" });
            await retry.or(saved).waitFor();
        } while (await retry.isVisible());
    }
    forgetRejections();
}

await run({ forms: [appForms, rollouts, secretForms, accessForms, twoAccounts], role: [oneRole], failover: [failover] });
