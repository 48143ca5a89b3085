//! Prints a plan, as text for a reviewer or as JSON.

use cli_core::{Failure, Output};
use serde::Serialize;
use types::escape_invisible;
use wire::v1::{self, VariableChangeKind, VariableStatus, access_step::Request};

use crate::{
    breakage::{describe_change, name_consumer},
    model::{AccessFile, Gives},
    names::{CLUSTER_PREFIX, ConsumerId},
    notes::list_unmanaged,
    ownership::Stray,
    plan::{MissingVariable, Plan},
    problem::Line,
    step::{Action, Step},
};

#[derive(Serialize)]
pub(crate) struct Report {
    account: String,
    differs: bool,
    steps: Vec<StepRow>,
    /// Whether a step adds a rule or read grant, which a login cannot do.
    needs_token: bool,
    needs_cluster_role: bool,
    taken: Vec<TakenRow>,
    access: Vec<AccessRow>,
    variables: Vec<VariableRow>,
    other_readers: Vec<AccessRow>,
    unlisted: Vec<StepRow>,
    waiting: Vec<StepRow>,
    missing: Vec<MissingRow>,
    notes: Vec<String>,
    #[serde(skip)]
    holds_removals: bool,
    #[serde(skip)]
    more_readers: u32,
}

#[derive(Serialize)]
struct TakenRow {
    object: String,
    from: String,
}

#[derive(Serialize)]
struct VariableRow {
    consumer: String,
    name: String,
    change: &'static str,
    was: Option<String>,
    sources: Vec<String>,
    breaks: bool,
    #[serde(skip)]
    description: String,
}

#[derive(Serialize)]
struct StepRow {
    action: Action,
    object: String,
    was: Option<String>,
    /// What else ends with the object, such as `2 tokens`.
    ends: Vec<String>,
    caution: Option<String>,
    line: Option<Line>,
}

#[derive(Serialize)]
struct AccessRow {
    kind: String,
    name: String,
    gained: bool,
    reads: bool,
    changes: bool,
    /// Empty for all stores.
    targets: Vec<String>,
    more_targets: u32,
}

#[derive(Serialize)]
struct MissingRow {
    consumer: String,
    name: String,
    status: &'static str,
    line: Line,
}

impl Report {
    pub(crate) fn new(file: &AccessFile, plan: &Plan) -> Self {
        let changes = plan.review.changes.iter().filter(|change| !is_obvious(plan, change));
        let taken = plan.ownership.taken.iter();
        let taken = taken.map(|(object, from)| TakenRow { object: object.to_string(), from: from.clone() });
        Self {
            account: plan.cluster.account.name.clone(),
            differs: plan.has_differences(),
            steps: plan.steps.iter().map(StepRow::new).collect(),
            needs_token: plan.steps.iter().any(Step::needs_token),
            needs_cluster_role: plan.steps.iter().any(Step::needs_cluster_role),
            taken: taken.collect(),
            access: changes.map(AccessRow::new).collect(),
            variables: plan.review.variables.iter().map(VariableRow::new).collect(),
            other_readers: plan.review.other_readers.iter().map(AccessRow::new).collect(),
            more_readers: plan.review.more_readers,
            unlisted: plan.unlisted.iter().map(StepRow::new).collect(),
            waiting: plan.waiting.iter().map(|step| StepRow::waiting(file, step)).collect(),
            missing: plan.missing.iter().map(MissingRow::new).collect(),
            notes: list_notes(file, plan),
            holds_removals: plan.has_waiting_binding(),
        }
    }

    pub(crate) fn print(&self, out: Output) -> Result<(), Failure> {
        if out.is_json() {
            return out.json(self);
        }

        let unlisted = if self.holds_removals {
            "Not in the file (removed with --prune, once their consumer has no waiting binding)"
        } else {
            "Not in the file (removed with --prune)"
        };
        let sections = [
            ("Changes", self.steps.iter().flat_map(StepRow::describe).collect()),
            (
                "Taken from other files",
                self.taken.iter().map(|row| format!("{} from {:?}", row.object, row.from)).collect(),
            ),
            ("Access", self.access.iter().map(AccessRow::describe).collect()),
            ("Variables", self.variables.iter().map(|row| row.description.clone()).collect()),
            (unlisted, self.unlisted.iter().map(|row| row.object.clone()).collect()),
            ("Waiting for a secret", self.waiting.iter().flat_map(StepRow::describe).collect()),
            ("Missing variables", self.missing.iter().map(MissingRow::describe).collect()),
            ("Readers that the file does not explain", self.describe_other_readers()),
            ("Notes", self.notes.clone()),
        ];

        let mut text = String::new();
        for (title, lines) in sections.iter().filter(|(_, lines): &&(_, Vec<String>)| !lines.is_empty()) {
            text += &format!("{title}:\n");
            for line in lines {
                text += &format!("  {}\n", escape_invisible(line));
            }
            text.push('\n');
        }
        out.line(&(text + &self.summarize()))
    }

    fn describe_other_readers(&self) -> Vec<String> {
        let describe = |row: &AccessRow| format!("{} {} can read {}", row.kind, row.name, row.name_targets());
        let mut lines = Vec::from_iter(self.other_readers.iter().map(describe));
        if self.more_readers > 0 {
            lines.push(format!("those that you may not list, or that did not fit: {}", self.more_readers));
        }
        lines
    }

    fn summarize(&self) -> String {
        let account = escape_invisible(&self.account);
        if !self.differs && !self.notes.is_empty() {
            return format!("Nothing to change in the account {account}, but see the notes.");
        }
        if !self.differs {
            return format!("The account {account} matches the file.");
        }

        let count = |action| self.steps.iter().filter(|step| step.action == action).count();
        let mut summary = format!(
            "Plan for {account}: {} to add, {} to change, {} to remove.",
            count(Action::Add),
            count(Action::Change),
            count(Action::Remove)
        );
        if self.needs_token {
            summary += "\nIt adds a rule or read grant, so it needs an operator token. A login cannot apply it.";
        }
        if self.needs_cluster_role {
            summary += "\nIt needs the role super-administrator for the cluster, not only for the account.";
        }
        summary
    }
}

/// Whether a change only says that an app can read its own new store.
fn is_obvious(plan: &Plan, change: &v1::AccessChange) -> bool {
    let [store] = &change.targets[..] else { return false };
    let is_own = change.kind == "consumer" && change.name.split_once('/').is_some_and(|(_, name)| name == store);
    is_own && store.parse().is_ok_and(|store| !plan.cluster.access.stores.contains_key(&store))
}

fn list_notes(file: &AccessFile, plan: &Plan) -> Vec<String> {
    let mut notes = Vec::new();
    for kept in &plan.kept {
        notes.push(format!("the {} is not in the file, but stays because {}", kept.step.subject, kept.cause));
    }

    for Stray { object, cause } in &plan.ownership.strays {
        notes
            .push(format!("the {object} is not in the file, but stays because {cause}: list it, or delete it by hand"));
    }

    notes.extend(list_unmanaged(file, &plan.cluster));

    if plan.review.hidden > 0 {
        notes.push(format!("changes in access that you may not list: {}", plan.review.hidden));
    }
    if plan.review.left_out > 0 {
        notes.push(format!("changes in access that did not fit: {}", plan.review.left_out));
    }
    if plan.review.variables_left_out > 0 {
        notes.push(format!("changes in variables that did not fit: {}", plan.review.variables_left_out));
    }
    notes
}

/// Names a consumer, and those whom the file lets read as it.
fn list_readers(file: &AccessFile, consumer: &v1::ConsumerRef) -> Vec<String> {
    let Some(id) = ConsumerId::from_message(consumer) else { return Vec::new() };
    let members = file.access.consumers.get(&id).into_iter().flat_map(|listed| listed.readers.keys());
    let rules = file
        .access
        .rules
        .iter()
        .filter(|(_, rule)| matches!(&rule.value.gives, Gives::Consumer(given) if *given == id));

    let mut readers = vec![format!("consumer {id}")];
    readers.extend(members.map(|member| format!("member {member}")));
    readers.extend(rules.map(|(rule, _)| format!("rule {rule}")));
    readers
}

impl StepRow {
    fn new(step: &Step) -> Self {
        let v1::StepPreview { tokens, logins, read_grants, rules, .. } = step.preview;
        let mut ends = Vec::new();
        for (count, noun) in [(tokens, "token"), (rules, "rule"), (logins, "login"), (read_grants, "read grant")] {
            match count {
                0 => {}
                1 => ends.push(format!("1 {noun}")),
                _ => ends.push(format!("{count} {noun}s")),
            }
        }

        let cautions = Vec::from_iter(step.caution.iter().chain(&step.preview.warnings).map(String::as_str));
        let line = (step.line > 0).then_some(step.line);
        Self {
            action: step.action,
            object: step.subject.clone(),
            was: step.was.clone(),
            ends,
            caution: (!cautions.is_empty()).then(|| cautions.join("; ")),
            line,
        }
    }

    /// A waiting binding is not in the access review, but a later run makes it without anybody reviewing it again.
    fn waiting(file: &AccessFile, step: &Step) -> Self {
        let mut row = Self::new(step);
        if let Request::Bind(v1::BindRequest { consumer: Some(consumer), .. }) = &step.request {
            let readers =
                format!("once it exists, these will be able to read it: {}", list_readers(file, consumer).join(", "));
            row.caution = Some(Vec::from_iter([readers].into_iter().chain(row.caution)).join("; "));
        }
        row
    }

    fn describe(&self) -> Vec<String> {
        let sign = match self.action {
            Action::Add => '+',
            Action::Change => '~',
            Action::Remove => '-',
        };

        let mut lines = vec![format!("{sign} {}", self.object)];
        lines.extend(self.was.iter().map(|was| format!("    was: {was}")));
        lines.extend(self.caution.iter().map(|caution| format!("    caution: {caution}")));
        if !self.ends.is_empty() {
            lines.push(format!("    also ends: {}", self.ends.join(", ")));
        }
        lines
    }
}

impl AccessRow {
    /// Names the holder as a file does.
    fn new(change: &v1::AccessChange) -> Self {
        let name = match change.name.strip_prefix("worker/") {
            Some(name) if change.kind == "consumer" => name.to_owned(),
            _ if change.cluster_member => format!("{CLUSTER_PREFIX}{}", change.name),
            _ => change.name.clone(),
        };
        let v1::AccessChange { kind, gained, reads, changes, targets, more_targets, .. } = change.clone();
        Self { kind, name, gained, reads, changes, targets, more_targets }
    }

    fn describe(&self) -> String {
        let verb = match (self.reads, self.changes) {
            (true, true) if self.gained => "read and change",
            (true, true) => "read or change",
            (true, false) => "read",
            (false, _) => "change",
        };
        let will = if self.gained { "will" } else { "will no longer" };
        format!("{} {} {will} be able to {verb} {}", self.kind, self.name, self.name_targets())
    }

    fn name_targets(&self) -> String {
        match self.more_targets {
            0 if self.targets.is_empty() => "all stores".to_owned(),
            0 => self.targets.join(", "),
            more => format!("{} and {more} more", self.targets.join(", ")),
        }
    }
}

impl VariableRow {
    fn new(change: &v1::VariableChange) -> Self {
        let kind = match change.kind() {
            VariableChangeKind::Lost => "lost",
            VariableChangeKind::Replaced => "replaced",
            VariableChangeKind::Conflict => "conflict",
            VariableChangeKind::ForeignDomain => "foreign-domain",
            VariableChangeKind::Unspecified => "unknown",
        };
        Self {
            consumer: name_consumer(change.consumer.as_ref()),
            name: change.name.clone(),
            change: kind,
            was: display::non_empty(change.was.clone()),
            sources: change.sources.clone(),
            breaks: change.breaks,
            description: describe_change(change),
        }
    }
}

impl MissingRow {
    fn new(variable: &MissingVariable) -> Self {
        let status = match variable.status {
            VariableStatus::Conflict => "conflict",
            VariableStatus::Withheld => "withheld",
            VariableStatus::Denied => "denied",
            VariableStatus::Unspecified | VariableStatus::Passed => "absent",
        };
        Self { consumer: variable.consumer.to_string(), name: variable.name.clone(), status, line: variable.line }
    }

    fn describe(&self) -> String {
        let cause = match self.status {
            "conflict" => ", which several stores have: choose one in `bindings`",
            "withheld" => ", which is a risky name: put it in the app's store, and in `allow`",
            _ => "",
        };
        format!("{} needs {}{cause}", self.consumer, self.name)
    }
}
