//! Chooses which secrets a command gets as environment variables. [`types::variables`] decides the consumer's
//! variables, and this module applies the command's options to them.

use std::collections::{BTreeMap, BTreeSet};

use cli_core::{ExecArgs, Failure, NameArgs};
use types::variables::{self, NameRisk, Origin, Source, Status, name_variable};
use wire::{ErrorKind, v1};

/// All sources of one name, as the edge has listed them.
type Resolved<'a> = variables::Variable<&'a v1::Bound>;

/// An environment variable, and the secret that supplies its value.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Variable {
    pub(crate) name: String,
    pub(crate) binding: String,
    pub(crate) secret: String,
    /// Changes whenever the value does.
    pub(crate) tag: u64,
    /// Whether the command must not start if the value is unusable. True if the user requested the variable by name, or
    /// if the running command has it.
    pub(crate) is_required: bool,
    /// Whether the source was chosen before the consumer became an app.
    pub(crate) predates_app: bool,
}

impl Variable {
    fn has_source(&self, entry: &v1::Bound) -> bool {
        self.binding == entry.binding && self.secret == entry.secret
    }

    pub(crate) fn to_wanted(&self) -> v1::Wanted {
        v1::Wanted { binding: self.binding.clone(), secret: self.secret.clone(), which: None }
    }

    pub(crate) fn path(&self) -> String {
        format_path(&self.binding, &self.secret)
    }
}

/// The options that select variables. The default selects all.
#[derive(Default)]
pub(crate) struct Selection<'a> {
    only: &'a [String],
    map: &'a [String],
    /// The names that the caller has set itself, and wants to keep.
    preserved: BTreeSet<String>,
}

impl<'a> From<&'a NameArgs> for Selection<'a> {
    fn from(names: &'a NameArgs) -> Self {
        Self { only: &names.only, map: &names.map, preserved: BTreeSet::new() }
    }
}

impl<'a> From<&'a ExecArgs> for Selection<'a> {
    fn from(arguments: &'a ExecArgs) -> Self {
        let mut selection = Self::from(&arguments.names);
        if arguments.preserve_env {
            selection.preserved = std::env::vars_os().filter_map(|(name, _)| name.into_string().ok()).collect();
        }
        selection
    }
}

/// The variables of a command, and the reasons why other readable secrets were skipped.
#[derive(Debug, Default)]
pub(crate) struct VariableChoice {
    pub(crate) variables: Vec<Variable>,
    pub(crate) skipped: Vec<String>,
    /// Warnings about conflicting names that are passed only because the running command already has them.
    pub(crate) contested: Vec<String>,
    /// The paths of all the consumer's variables. `None` if the command takes only those that it names.
    pub(crate) offered: Option<Vec<String>>,
}

/// Chooses the variables, sorted by name: all of the consumer's, or those in `--only`, plus those in `--map`. `running`
/// holds the variables of the command that is to be restarted, and is `None` for a first start.
///
/// A secret that cannot be passed is skipped, unless the user requested it by name. Only the first start of a strict
/// app fails on a conflict. A restart never does, because the command would then keep all its old values.
pub(crate) fn choose(
    listed: &v1::ListBoundReply,
    selection: &Selection<'_>,
    running: Option<&[Variable]>,
) -> Result<VariableChoice, Failure> {
    check_requested_are_readable(listed, selection)?;
    let is_strict = running.is_none() && listed.app.as_ref().is_some_and(|app| app.strict);
    let mut chooser = Chooser {
        listed,
        selection,
        held: running.into_iter().flatten().map(|variable| (variable.name.as_str(), variable)).collect(),
        chosen: BTreeMap::new(),
        notes: VariableChoice::default(),
    };

    // Add the notes on excluded secrets to an error, because they may explain why a requested secret is missing.
    let excluded: Vec<_> = listed.exclusions.iter().map(display::describe_exclusion).collect();
    let explain =
        |failure: Failure| failure.prefixed(&excluded.iter().map(|note| format!("{note}\n")).collect::<String>());

    chooser.check_own_store()?;
    chooser.add_mapped().map_err(explain)?;
    if selection.only.is_empty() {
        chooser.notes.skipped.extend(excluded.iter().cloned());
        chooser.add_all(is_strict)?;
    } else {
        chooser.add_requested().map_err(explain)?;
    }

    chooser.chosen.retain(|name, _| !selection.preserved.contains(name));
    Ok(VariableChoice { variables: chooser.chosen.into_values().collect(), ..chooser.notes })
}

fn check_requested_are_readable(listed: &v1::ListBoundReply, selection: &Selection<'_>) -> Result<(), Failure> {
    let mapped = selection.map.iter().filter_map(|text| Some(text.split_once('=')?.1));
    let mut requested = selection.only.iter().map(|name| name.trim()).chain(mapped);

    match requested.find_map(|name| listed.unreadable.iter().find(|entry| entry.binding == name)) {
        Some(missing) => Err(Failure::with_kind(ErrorKind::Absent, format!("{}: {}", missing.binding, missing.reason))),
        None => Ok(()),
    }
}

/// Lists the names that several secrets compete for.
pub(crate) fn list_conflicts(listed: &v1::ListBoundReply) -> Vec<String> {
    resolve(listed)
        .into_iter()
        .filter(|(_, variable)| variable.status == Status::Conflict)
        .map(|(name, _)| name)
        .collect()
}

/// Decides the consumer's variables. If it is not an app, all its stores count as shared.
fn resolve(listed: &v1::ListBoundReply) -> BTreeMap<String, Resolved<'_>> {
    let app = listed.app.clone().unwrap_or_default();
    let sources = listed.bound.iter().map(|entry| {
        let (name, origin) = match entry.secret.as_str() {
            "" => (&entry.binding, Origin::Binding),
            _ if app.own_bindings.contains(&entry.binding) => (&entry.secret, Origin::OwnStore),
            _ => (&entry.secret, Origin::SharedStore),
        };
        Source { name: name.clone(), origin, tag: entry.tag, secret: entry }
    });

    let mut resolved = variables::resolve(sources, &app.allowed.iter().cloned().collect());
    for variable in &mut resolved {
        if let Some(original) = app.original_bindings.get(&variable.name) {
            variable.prefer(|source| (source.secret.binding == *original).then_some(0));
        }
        if listed.denied_variables.contains(&variable.name) {
            variable.status = Status::Denied;
        }
    }
    resolved.into_iter().map(|variable| (variable.name.clone(), variable)).collect()
}

struct Chooser<'a> {
    listed: &'a v1::ListBoundReply,
    selection: &'a Selection<'a>,
    /// The variables of the running command, by name.
    held: BTreeMap<&'a str, &'a Variable>,
    chosen: BTreeMap<String, Variable>,
    notes: VariableChoice,
}

impl<'a> Chooser<'a> {
    fn add(&mut self, name: String, entry: &v1::Bound, is_required: bool) {
        let is_kept = self.held.get(name.as_str()).is_some_and(|held| held.predates_app && held.has_source(entry));
        let variable = Variable {
            name: name.clone(),
            binding: entry.binding.clone(),
            secret: entry.secret.clone(),
            tag: entry.tag,
            is_required,
            predates_app: is_kept || self.listed.app.is_none(),
        };
        self.chosen.insert(name, variable);
    }

    /// Adds each `NAME=BINDING`, `NAME=STORE/SECRET` or `NAME=VARIABLE`.
    fn add_mapped(&mut self) -> Result<(), Failure> {
        for text in self.selection.map {
            let (name, path) =
                text.split_once('=').ok_or_else(|| Failure::usage("--map takes NAME=BINDING, or NAME=STORE/SECRET"))?;
            if name.is_empty() || name.starts_with(|c: char| c.is_ascii_digit()) || name_variable(name) != name {
                return Err(Failure::usage(
                    "--map: a variable's name may contain only letters, digits and `_`, and must not begin with a digit",
                ));
            }

            let as_variable = || resolve(self.listed).get(path)?.passed_source().map(|source| source.secret);
            let found = find_by_path(&self.listed.bound, path).or_else(as_variable);
            self.add(name.to_owned(), found.ok_or_else(|| reject_unbound(path, &self.listed.bound))?, true);
        }
        Ok(())
    }

    /// Without its store, an app would get shared values in place of its own. Only a migrated app may start that way,
    /// unless the running command has values from that store.
    fn check_own_store(&mut self) -> Result<(), Failure> {
        let Some(app) = self.listed.app.as_ref().filter(|app| app.store_deleted) else { return Ok(()) };
        let holds_own_values = self.held.values().any(|held| app.own_bindings.contains(&held.binding));

        let problem = "the app's store was deleted: restore it with `cinnabar store undelete`, and then its \
                       secrets with `cinnabar secret undelete`";
        if app.strict || holds_own_values {
            return Err(Failure::with_kind(ErrorKind::Absent, problem));
        }
        self.notes.skipped.push(problem.to_owned());
        Ok(())
    }

    /// Adds every variable that `--map` or the caller has not set.
    fn add_all(&mut self, is_strict: bool) -> Result<(), Failure> {
        let resolved = resolve(self.listed);
        let passed = resolved.values().filter_map(Resolved::passed_source);
        self.notes.offered =
            Some(passed.map(|source| format_path(&source.secret.binding, &source.secret.secret)).collect());

        for (name, variable) in resolved {
            if self.chosen.contains_key(&name) || self.selection.preserved.contains(&name) {
                continue;
            }

            let source = match variable.status {
                Status::Withheld(risk) => Err(self.explain_withheld(&variable.source, risk)),
                _ => self.choose_source(&variable),
            };
            match source {
                Ok(entry) => self.add(name.clone(), entry, self.held.contains_key(name.as_str())),
                Err(_) if is_strict && stops_start(&variable) => {
                    let message = format!("{name} is ambiguous, because {}", describe_conflict(&variable));
                    return Err(Failure::with_kind(ErrorKind::Precondition, message));
                }
                Err(reason) => self.notes.skipped.push(reason),
            }
        }

        let unreadable = self.listed.unreadable.iter();
        self.notes.skipped.extend(unreadable.map(|entry| format!("{} was skipped: {}", entry.binding, entry.reason)));
        Ok(())
    }

    /// Adds the variables in `--only`. Naming one there is enough to pass a risky setting, such as `ENV`.
    fn add_requested(&mut self) -> Result<(), Failure> {
        let resolved = resolve(self.listed);
        for wanted in self.selection.only.iter().map(|wanted| wanted.trim()) {
            if self.chosen.contains_key(wanted) || self.selection.preserved.contains(wanted) {
                continue;
            }

            // A path selects one secret, whatever else has its name.
            let by_path = find_by_path(&self.listed.bound, wanted).filter(|entry| !entry.secret.is_empty());
            let alone = by_path.map(|entry| v1::ListBoundReply {
                bound: vec![entry.clone()],
                app: self.listed.app.clone(),
                ..Default::default()
            });
            let variable = match &alone {
                Some(alone) => resolve(alone).into_values().next(),
                None => resolved.get(&name_variable(wanted)).cloned(),
            };
            let variable = variable.ok_or_else(|| reject_unbound(wanted, &self.listed.bound))?;

            if let Status::Withheld(risk) = variable.status
                && risk != NameRisk::Setting
            {
                return Err(Failure::usage(self.explain_withheld(&variable.source, risk)));
            }
            let entry = self.choose_source(&variable).map_err(Failure::usage)?;
            self.add(variable.name.clone(), entry, true);
        }
        Ok(())
    }

    /// Returns the variable's secret. In a conflict, that is the one that the running command already uses, if any.
    fn choose_source<'b>(&mut self, variable: &Resolved<'b>) -> Result<&'b v1::Bound, String> {
        let name = &variable.name;
        if variable.status == Status::Denied {
            return Err(format!(
                "{name} was skipped because the secret that takes precedence lacks this consumer's scope"
            ));
        }

        let held = self.held.get(name.as_str()).copied();
        if variable.rivals.is_empty() {
            return Ok(self.keep_from_before_app(variable).unwrap_or(variable.source.secret));
        }

        let conflict = describe_conflict(variable);
        let mut contenders = variable.contenders().map(|source| source.secret);
        let kept = contenders
            .find(|entry| held.is_some_and(|held| held.has_source(entry)))
            .ok_or_else(|| format!("{name} was skipped because {conflict}"))?;

        let path = format_path(&kept.binding, &kept.secret);
        self.notes.contested.push(format!("{name} keeps using {path} only until `exec` exits, because {conflict}"));
        Ok(kept)
    }

    /// Returns the shared secret that the running command has used since before it was an app, if the app's own store
    /// now hides it. Turning a consumer into an app must not restart its command with another value.
    fn keep_from_before_app<'b>(&mut self, variable: &Resolved<'b>) -> Option<&'b v1::Bound> {
        let held = self.held.get(variable.name.as_str())?;
        if !held.predates_app || variable.source.origin != Origin::OwnStore {
            return None;
        }

        let kept = variable.hidden.iter().map(|source| source.secret).find(|entry| held.has_source(entry))?;
        self.notes.contested.push(format!(
            "{} keeps using {} only until `exec` exits, because the app's own value overrides it",
            variable.name,
            held.path()
        ));
        Some(kept)
    }

    fn explain_withheld(&self, source: &Source<&v1::Bound>, risk: NameRisk) -> String {
        let name = name_variable(&source.name);
        let path = format_path(&source.secret.binding, &source.secret.secret);
        let skipped = format!("{name} was skipped because it changes how programs run");

        match &self.listed.consumer {
            Some(app) if source.origin == Origin::OwnStore && risk != NameRisk::Reserved => format!(
                "{skipped}; allow it with `cinnabar app allow {} --variable {name}`, or use `--map {name}={path}`",
                display::apps::name_app(app)
            ),
            _ => format!("{skipped}; use `--map {name}={path}` to pass it anyway"),
        }
    }
}

/// The writer of one shared store can create two spellings of any name, and must not stop the app with that.
fn stops_start(variable: &Resolved<'_>) -> bool {
    let Source { origin, secret, .. } = &variable.source;
    let is_in_one_shared_store =
        *origin == Origin::SharedStore && variable.rivals.iter().all(|rival| rival.secret.binding == secret.binding);
    variable.status == Status::Conflict && !is_in_one_shared_store
}

fn describe_conflict(variable: &Resolved<'_>) -> String {
    let paths: Vec<String> =
        variable.contenders().map(|source| format_path(&source.secret.binding, &source.secret.secret)).collect();
    let choices: Vec<String> = paths.iter().map(|path| format!("`--map {}={path}`", variable.name)).collect();
    format!("it matches {}; choose with {}", paths.join(" and "), choices.join(" or "))
}

/// Parses the name by which a program or a template refers to a secret: `DB`, or `STORE/NAME` for a secret of a bound
/// store.
pub(crate) fn parse_path(path: &str) -> v1::Wanted {
    match path.split_once('/') {
        Some((store, secret)) => {
            v1::Wanted { binding: types::name_store_binding(store), secret: secret.to_owned(), which: None }
        }
        None => v1::Wanted { binding: path.to_owned(), secret: String::new(), which: None },
    }
}

/// Finds the entry that a lookup of `wanted` reads.
pub(crate) fn find_source<'a>(listed: &'a v1::ListBoundReply, wanted: &v1::Wanted) -> Option<&'a v1::Bound> {
    let as_variable = || resolve(listed).get(&wanted.binding)?.passed_source().map(|source| source.secret);
    let is_named = |entry: &&v1::Bound| entry.binding == wanted.binding && entry.secret == wanted.secret;
    listed.bound.iter().find(is_named).or_else(as_variable)
}

fn find_by_path<'a>(bound: &'a [v1::Bound], path: &str) -> Option<&'a v1::Bound> {
    let v1::Wanted { binding, secret, .. } = parse_path(path);
    bound.iter().find(|entry| entry.binding == binding && entry.secret == secret)
}

fn format_path(binding: &str, secret: &str) -> String {
    if secret.is_empty() { binding.to_owned() } else { format!("{binding}/{secret}") }
}

fn reject_unbound(missing: &str, bound: &[v1::Bound]) -> Failure {
    const SHOWN_MAX: usize = 20;
    let known: Vec<String> =
        bound.iter().take(SHOWN_MAX).map(|entry| format_path(&entry.binding, &entry.secret)).collect();
    let known = if known.is_empty() { "nothing".to_owned() } else { known.join(", ") };
    let more = if bound.len() > SHOWN_MAX { " and more" } else { "" };

    Failure::with_kind(
        ErrorKind::NotBound,
        format!(
            "the consumer cannot read {missing}; it can read {known}{more}. Bind it first: `cinnabar consumer bind \
             KIND/NAME VAR=STORE/NAME`"
        ),
    )
}

#[cfg(test)]
mod tests;
