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
    account::{FailureKind, StartFailure},
    edge_socket::{EdgeSocket, SocketError},
    logs::Logs,
    plan::{BindingPlan, VersionPlan},
    process::{self, Process, StartError},
    program::{Contents, Program},
    workerd_config::{ConfigInputs, render_config},
};

/// The maximum number of `workerd` processes that start concurrently. More would slow each other down, and could exceed
/// the start timeout.
const CONCURRENT_STARTS_MAX: usize = 8;
const REASON_CHARS_MAX: usize = 500;
/// The length of the shortest fragment of a secret that is redacted from an error. Fragments matter, because V8's parse
/// errors quote ten characters of the input.
const FRAGMENT_BYTES: usize = 6;

pub(crate) struct Starter {
    pub(crate) config: Arc<WorkersConfig>,
    pub(crate) clock: Arc<dyn Clock>,
    edge: EdgeSocket,
    /// Each process gets a directory for its sockets in here.
    dir: PathBuf,
    start_permits: Semaphore,
}

impl Starter {
    pub(crate) fn new(config: Arc<WorkersConfig>, edge: EdgeSocket, clock: Arc<dyn Clock>, dir: PathBuf) -> Self {
        Self { config, clock, edge, dir, start_permits: Semaphore::new(CONCURRENT_STARTS_MAX) }
    }

    pub(crate) async fn start(&self, program: &Arc<Program>) -> Result<Process, StartFailure> {
        let main = program.main_member();
        let mut contents = match main.contents.get() {
            Some(contents) => contents.clone(),
            None => Arc::new(self.fetch_contents(&main.plan).await?),
        };

        let _permit = self.start_permits.acquire().await;
        let mut started = self.start_process(program, &contents).await;

        // A new Worker project has today as its compatibility date, which the installed `workerd` often does not
        // support yet. Retry with `workerd`'s release date, as `wrangler dev` does.
        if matches!(started, Err(StartError::Exited(_)))
            && let Some(release_date) = process::read_release_date(&self.config.workerd.program, &*self.clock).await
            && release_date < contents.compatibility_date
        {
            Arc::make_mut(&mut contents).compatibility_date.clone_from(&release_date);
            started = self.start_process(program, &contents).await;
            if started.is_ok() {
                tracing::warn!(
                    worker = program.main.worker,
                    version = program.main.version,
                    "workerd does not support the compatibility date {}, so this version runs with {release_date}; \
                     install a newer workerd",
                    main.plan.compatibility_date
                );
            }
        }

        let process = started.map_err(|error| StartFailure {
            kind: FailureKind::Other,
            reason: format_reason(&error, program, &contents),
        })?;
        main.contents.get_or_init(|| contents);
        Ok(process)
    }

    async fn fetch_contents(&self, version: &VersionPlan) -> Result<Contents, StartFailure> {
        let failure = |part: String, error: SocketError, permanent_kind| StartFailure {
            kind: if error.is_transient() { FailureKind::Transient } else { permanent_kind },
            reason: format!("{part} cannot be read: {}", error.summary()),
        };
        let mut contents = Contents { compatibility_date: version.compatibility_date.clone(), ..Contents::default() };

        for module in &version.modules {
            let content = self.edge.get(&format!("/v1/workers/modules/{}", module.hash)).await;
            let content =
                content.map_err(|error| failure(format!("its module {}", module.name), error, FailureKind::Other))?;
            contents.modules.insert(module.hash.clone(), content);
        }

        for binding in &version.bindings {
            if let BindingPlan::OwnSecret { name, path, .. } = binding {
                let value = self
                    .edge
                    .get(path)
                    .await
                    .map_err(|error| failure(format!("its secret {name}"), error, FailureKind::Secret))?;
                contents.secrets.insert(name.clone(), Zeroizing::new(value.to_vec()));
            }
        }

        Ok(contents)
    }

    async fn start_process(
        &self,
        program: &Arc<Program>,
        main_contents: &Arc<Contents>,
    ) -> Result<Process, StartError> {
        let dir = tempfile::Builder::new().prefix("w").tempdir_in(&self.dir).map_err(StartError::Prepare)?;
        let log_prefix = types::to_hex(&OsEntropy.id());
        let logs = Logs {
            log_prefix: log_prefix.clone(),
            worker: program.main.worker.clone(),
            network: self.config.workerd.network.join(","),
        };

        let members = program.members.iter();
        let contents: BTreeMap<_, _> = members
            .map(|(service, member)| (service.clone(), member.contents.get().unwrap_or(main_contents).clone()))
            .collect();
        let parts = ConfigInputs {
            config: self.config.clone(),
            program: program.clone(),
            contents,
            dir: dir.path().to_owned(),
            log_prefix,
        };

        // Render on a blocking thread, because modules can be many megabytes and requests must not wait.
        let file = tokio::task::spawn_blocking(move || process::create_memory_file(&render_config(&parts))).await;
        let file = file.map_err(std::io::Error::from).flatten().map_err(StartError::Prepare)?;

        Process::start(&self.config.workerd.program, file, dir, program.members.len(), logs, &*self.clock).await
    }
}

/// Formats an error as one line for users. Secrets are redacted, because a script's exception can quote them.
fn format_reason(error: &StartError, program: &Program, main_contents: &Contents) -> String {
    let named = program
        .members
        .keys()
        .fold(error.to_string(), |text, service| text.replace(&service.to_string(), &service.worker));
    let short: String = named.chars().take(4 * REASON_CHARS_MAX).collect();

    let called = program.members.values().filter_map(|member| member.contents.get().map(Arc::as_ref));
    let secrets = called.chain([main_contents]).flat_map(|contents| contents.secrets.values());
    let redacted = redact_values(&short, secrets.map(|value| value.as_slice()));

    let words: Vec<&str> =
        redacted.split(|c: char| c.is_whitespace() || c.is_control()).filter(|word| !word.is_empty()).collect();
    words.join(" ").chars().take(REASON_CHARS_MAX).collect()
}

/// Replaces the values, and fragments of them, with `***`. A very short value is replaced only as a whole word.
fn redact_values<'a>(text: &str, values: impl Iterator<Item = &'a [u8]>) -> String {
    let bytes = text.as_bytes();
    let in_text: HashSet<&[u8]> = bytes.windows(FRAGMENT_BYTES).collect();
    let is_in_word = |at: Option<usize>| at.and_then(|at| bytes.get(at)).is_some_and(u8::is_ascii_alphanumeric);

    // Mark the bytes that match a fragment of any value.
    let mut is_secret = vec![false; bytes.len()];
    for value in values.filter(|value| !value.is_empty()) {
        let length = value.len().min(FRAGMENT_BYTES);
        let is_short = length < FRAGMENT_BYTES;
        let parts: HashSet<&[u8]> = value.windows(length).filter(|part| is_short || in_text.contains(part)).collect();
        for (at, _) in bytes.windows(length).enumerate().filter(|(_, window)| parts.contains(window)) {
            if !is_short || !(is_in_word(at.checked_sub(1)) || is_in_word(Some(at + length))) {
                is_secret[at..at + length].fill(true);
            }
        }
    }

    // Replace each run of marked bytes.
    let mut output = String::new();
    for (at, c) in text.char_indices() {
        if !is_secret[at] {
            output.push(c);
        } else if !output.ends_with("***") {
            output.push_str("***");
        }
    }
    output
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn secret_values_and_their_fragments_are_redacted() {
        let values: [&[u8]; 3] = [b"postgres://app:hunter2@db", b"id", b""];
        let redact = |text| redact_values(text, values.into_iter());

        assert_eq!(redact("Invalid URL: postgres://app:hunter2@db."), "Invalid URL: ***.");
        assert_eq!(redact(r#""postgres:/"... is not valid JSON"#), r#""***"... is not valid JSON"#);
        assert_eq!(redact("id is invalid"), "*** is invalid");
    }
}
