//! Starts a program: fetches the modules and secrets of its main version from the edge, and hands everything to a new
//! `workerd`.

use std::{
    collections::{BTreeMap, HashSet},
    path::PathBuf,
    sync::Arc,
};

use runtime::{OsEntropy, config::WorkersConfig};
use seams::{Clock, Entropy};
use tokio::sync::Semaphore;
use zeroize::Zeroizing;

use crate::{
    account::{Fault, FaultKind},
    edge_socket::{EdgeSocket, SocketError},
    logs::Logs,
    plan::{BindingPlan, VersionPlan},
    process::{self, Process, StartError},
    program::{Contents, Program},
    workerd_config::{Parts, render_config},
};

/// This many processes start at once. With more, a machine with many workers would take so long for each that it seems
/// to hang.
const STARTS_AT_ONCE: usize = 8;
const REASON_CHARS_MAX: usize = 500;
/// A reason shows no part of a secret that has this many bytes. V8 quotes ten characters of a text that it cannot
/// parse.
const PART_BYTES: usize = 6;

pub(crate) struct Starter {
    pub(crate) config: Arc<WorkersConfig>,
    pub(crate) clock: Arc<dyn Clock>,
    edge: EdgeSocket,
    /// Each process gets a directory for its sockets in here.
    dir: PathBuf,
    turns: Semaphore,
}

impl Starter {
    pub(crate) fn new(config: Arc<WorkersConfig>, edge: EdgeSocket, clock: Arc<dyn Clock>, dir: PathBuf) -> Self {
        Self { config, clock, edge, dir, turns: Semaphore::new(STARTS_AT_ONCE) }
    }

    pub(crate) async fn start(&self, program: &Arc<Program>) -> Result<Process, Fault> {
        let main = program.main_member();
        let mut contents = match main.contents.get() {
            Some(contents) => contents.clone(),
            None => Arc::new(self.fetch_contents(&main.plan).await?),
        };
        let _turn = self.turns.acquire().await;
        let mut started = self.start_process(program, &contents).await;
        // A new project has the date of its day, which an installed `workerd` often does not know yet. `wrangler dev`
        // falls back, too.
        if matches!(started, Err(StartError::Ended(_)))
            && let Some(known) = process::read_release_date(&self.config.workerd.program, &*self.clock).await
            && known < contents.compatibility_date
        {
            Arc::make_mut(&mut contents).compatibility_date.clone_from(&known);
            started = self.start_process(program, &contents).await;
            if started.is_ok() {
                tracing::warn!(
                    worker = program.main.worker,
                    version = program.main.version,
                    "workerd does not support the compatibility date {}, so this version runs with {known}; \
                     install a newer workerd",
                    main.plan.compatibility_date
                );
            }
        }
        let process = started
            .map_err(|error| Fault { kind: FaultKind::Other, reason: word_reason(&error, program, &contents) })?;
        main.contents.get_or_init(|| contents);
        Ok(process)
    }

    async fn fetch_contents(&self, version: &VersionPlan) -> Result<Contents, Fault> {
        let fault = |part: String, error: SocketError, lasting| Fault {
            kind: if error.may_pass() { FaultKind::Passing } else { lasting },
            reason: format!("{part} cannot be read: {}", error.summary()),
        };
        let mut contents = Contents { compatibility_date: version.compatibility_date.clone(), ..Contents::default() };
        for module in &version.modules {
            let content = self.edge.get(&format!("/v1/workers/modules/{}", module.hash)).await;
            let content =
                content.map_err(|error| fault(format!("its module {}", module.name), error, FaultKind::Other))?;
            contents.modules.insert(module.hash.clone(), content);
        }
        for binding in &version.bindings {
            if let BindingPlan::OwnSecret { name, path, .. } = binding {
                let value = self
                    .edge
                    .get(path)
                    .await
                    .map_err(|error| fault(format!("its secret {name}"), error, FaultKind::Secret))?;
                contents.secrets.insert(name.clone(), Zeroizing::new(value.to_vec()));
            }
        }
        Ok(contents)
    }

    async fn start_process(&self, program: &Arc<Program>, of_main: &Arc<Contents>) -> Result<Process, StartError> {
        let dir = tempfile::Builder::new().prefix("w").tempdir_in(&self.dir).map_err(StartError::Prepare)?;
        let log_prefix = types::to_hex(&OsEntropy.id());
        let logs = Logs {
            log_prefix: log_prefix.clone(),
            worker: program.main.worker.clone(),
            network: self.config.workerd.network.join(","),
        };
        let members = program.members.iter();
        let contents: BTreeMap<_, _> = members
            .map(|(service, member)| (service.clone(), member.contents.get().unwrap_or(of_main).clone()))
            .collect();
        let parts = Parts {
            config: self.config.clone(),
            program: program.clone(),
            contents,
            dir: dir.path().to_owned(),
            log_prefix,
        };
        // Modules can have many megabytes, and requests must not wait for them.
        let file = tokio::task::spawn_blocking(move || process::create_memory_file(&render_config(&parts))).await;
        let file = file.map_err(std::io::Error::from).flatten().map_err(StartError::Prepare)?;
        Process::start(&self.config.workerd.program, file, dir, program.members.len(), logs, &*self.clock).await
    }
}

/// Turns an error into a line for users. A script's exception can quote its secrets, so these are hidden.
fn word_reason(error: &StartError, program: &Program, of_main: &Contents) -> String {
    let named = program
        .members
        .keys()
        .fold(error.to_string(), |text, service| text.replace(&service.to_string(), &service.worker));
    let short: String = named.chars().take(4 * REASON_CHARS_MAX).collect();
    let called = program.members.values().filter_map(|member| member.contents.get().map(Arc::as_ref));
    let secrets = called.chain([of_main]).flat_map(|contents| contents.secrets.values());
    let hidden = hide_values(&short, secrets.map(|value| value.as_slice()));
    let words: Vec<&str> =
        hidden.split(|c: char| c.is_whitespace() || c.is_control()).filter(|word| !word.is_empty()).collect();
    words.join(" ").chars().take(REASON_CHARS_MAX).collect()
}

/// Replaces the values, and parts of them, by `***`. A very short value is replaced only where it stands as a word.
fn hide_values<'a>(text: &str, values: impl Iterator<Item = &'a [u8]>) -> String {
    let bytes = text.as_bytes();
    let in_text: HashSet<&[u8]> = bytes.windows(PART_BYTES).collect();
    let is_in_word = |at: Option<usize>| at.and_then(|at| bytes.get(at)).is_some_and(u8::is_ascii_alphanumeric);
    let mut is_secret = vec![false; bytes.len()];
    for value in values.filter(|value| !value.is_empty()) {
        let length = value.len().min(PART_BYTES);
        let is_short = length < PART_BYTES;
        let parts: HashSet<&[u8]> = value.windows(length).filter(|part| is_short || in_text.contains(part)).collect();
        for (at, _) in bytes.windows(length).enumerate().filter(|(_, window)| parts.contains(window)) {
            if !is_short || !(is_in_word(at.checked_sub(1)) || is_in_word(Some(at + length))) {
                is_secret[at..at + length].fill(true);
            }
        }
    }
    let mut shown = String::new();
    for (at, c) in text.char_indices() {
        if !is_secret[at] {
            shown.push(c);
        } else if !shown.ends_with("***") {
            shown.push_str("***");
        }
    }
    shown
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reason_shows_neither_a_value_nor_a_part_of_one() {
        let values: [&[u8]; 3] = [b"postgres://app:hunter2@db", b"id", b""];
        let hide = |text| hide_values(text, values.into_iter());
        assert_eq!(hide("Invalid URL: postgres://app:hunter2@db."), "Invalid URL: ***.");
        assert_eq!(hide(r#""postgres:/"... is not valid JSON"#), r#""***"... is not valid JSON"#);
        assert_eq!(hide("id is invalid"), "*** is invalid");
    }
}
