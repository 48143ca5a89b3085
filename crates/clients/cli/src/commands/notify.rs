//! Runs `notify`, which follows the cluster's events and hands each to one receiver.
//!
//! The cursor moves only past notices that were delivered, one at a time. So none is lost or overtaken, and a notice is
//! repeated only after a crash or a lost response.
//!
//! **Failure**: an outage of the cluster or the receiver is retried for ever. A rejected token, or a receiver that says
//! that it is gone, stops the command.

mod notice;
mod receiver;

use std::time::Duration;

use clap::ValueEnum as _;
use cli_core::{Failure, NotifyArgs, Session};
use runtime::{follow::REMINDER_INTERVAL, signals};
use tokio::time::{Instant, sleep_until};
use types::{Backoff, escape_invisible};
use wire::v1::{self, EventType};

use self::receiver::{Receiver, Undelivered};
use super::cursor_file::CursorFile;

const BACKOFF: Backoff = Backoff::new(Duration::from_millis(500), Duration::from_secs(60));

pub(super) async fn run(session: &Session, arguments: NotifyArgs) -> Result<(), Failure> {
    let session = &session.pin_context()?.for_service();
    let receiver = Receiver::new(session, &arguments)?;
    let file = arguments.cursor.as_deref().map(|path| CursorFile::lock(path, "`notify`")).transpose()?;

    let cursor = file.as_ref().map(read_cursor).transpose()?.unwrap_or_default();
    let request = v1::WatchEventsRequest {
        cursor,
        account: session.global.account.clone().unwrap_or_default(),
        project: arguments.project.clone().unwrap_or_default(),
        environment: arguments.environment.clone().unwrap_or_default(),
    };
    let types = arguments.types.iter().filter_map(|kind| kind.to_possible_value());
    let types = types.map(|kind| kind.get_name().to_owned()).collect();

    let notifier = Notifier { session, receiver, file, types };
    signals::listen_for_stop().run_until_cancelled(Box::pin(notifier.follow(request))).await.unwrap_or(Ok(()))
}

fn read_cursor(file: &CursorFile<'_>) -> Result<String, Failure> {
    match file.read()? {
        Some(cursor)
            if cursor.split(':').count() != 3
                || !cursor.bytes().all(|byte| byte == b':' || byte.is_ascii_hexdigit()) =>
        {
            Err(Failure::usage(format!("{} is not a cursor file of `notify`: choose a new file", file.path.display())))
        }
        cursor => Ok(cursor.unwrap_or_default()),
    }
}

struct Notifier<'a> {
    session: &'a Session,
    receiver: Receiver<'a>,
    file: Option<CursorFile<'a>>,
    /// The names of the wanted types. Empty for all.
    types: Vec<String>,
}

impl Notifier<'_> {
    async fn follow(&self, mut request: v1::WatchEventsRequest) -> Result<(), Failure> {
        let mut context = self.session.context()?;
        let mut watch = self.session.control()?.watch_events(request.clone());
        let mut has_begun = false;

        loop {
            let part = match watch.next().await {
                Ok(part) => part,
                // Someone may have given the context a new token.
                Err(error) => match self.session.context() {
                    Ok(new) if new != context => {
                        context = new;
                        watch = self.session.control()?.watch_events(request.clone());
                        continue;
                    }
                    _ => return Err(error.into()),
                },
            };

            for event in part.events.iter().filter(|event| self.is_wanted(event)) {
                self.deliver(event).await?;
            }
            if let Some(file) = self.file.as_ref().filter(|_| part.cursor != request.cursor) {
                file.save(&part.cursor)?;
            }
            request.cursor = part.cursor;

            if !std::mem::replace(&mut has_begun, true) {
                self.session.out.say("following events");
            }
        }
    }

    fn is_wanted(&self, event: &v1::Event) -> bool {
        self.types.is_empty() || event.r#type() == EventType::Gap || self.types.contains(&notice::name_type(event))
    }

    async fn deliver(&self, event: &v1::Event) -> Result<(), Failure> {
        let mut backoff = BACKOFF;
        let mut warned: Option<Instant> = None;

        loop {
            match self.receiver.send(event).await {
                Ok(()) => break,
                Err(Undelivered::ForGood(failure)) => return Err(failure),
                Err(Undelivered::ForNow { cause, wait }) => {
                    if warned.is_none_or(|at| at.elapsed() >= REMINDER_INTERVAL) {
                        warned = Some(Instant::now());
                        self.session.out.warn(&format!(
                            "cannot deliver {}; retrying: {}",
                            event.id,
                            escape_invisible(&cause)
                        ));
                    }
                    sleep_until(Instant::now() + backoff.next_pause().max(wait)).await;
                }
            }
        }
        if warned.is_some() {
            self.session.out.warn(&format!("delivered {}", event.id));
        }
        Ok(())
    }
}
