//! Runs the steps of a plan. Steps that cannot affect each other run concurrently, and so share round trips and syncs.

use std::{cell::Cell, collections::BTreeMap};

use cli_core::{Failure, Session};
use client::{Client, ClientError};
use futures::{StreamExt, stream};
use types::escape_invisible;
use wire::v1::{self, access_step::Request};

use crate::step::Step;

const CONCURRENT_STEPS: usize = 16;

/// The only object that a step changes. Steps with different lanes may run in any order.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum Lane<'a> {
    /// A store or a consumer. An app has a store of its own name.
    Named(&'a str),
    Member(&'a str),
}

/// Returns `None` for a step that keeps its place among all others.
fn choose_lane(step: &Step) -> Option<Lane<'_>> {
    fn of_consumer(consumer: Option<&v1::ConsumerRef>) -> Option<Lane<'_>> {
        consumer.map(|consumer| Lane::Named(&consumer.name))
    }

    match &step.request {
        Request::CreateStore(request) => Some(Lane::Named(&request.name)),
        Request::CreateApp(v1::CreateAppWithValuesRequest { consumer, .. })
        | Request::CreateConsumer(v1::CreateConsumerRequest { consumer, .. })
        | Request::Bind(v1::BindRequest { consumer, .. })
        | Request::Unbind(v1::UnbindRequest { consumer, .. }) => of_consumer(consumer.as_ref()),
        Request::CreateMember(v1::CreateMemberRequest { member, .. })
        | Request::GrantRole(v1::GrantRoleRequest { member, .. }) => {
            member.as_ref().map(|member| Lane::Member(&member.name))
        }
        _ => None,
    }
}

#[derive(Default)]
struct Progress {
    done: Cell<usize>,
    /// No further step starts once this is set.
    has_failed: Cell<bool>,
}

type FailedStep<'a> = (&'a Step, Box<ClientError>);

pub(crate) async fn run_steps(session: &Session, client: &Client, steps: &[Step]) -> Result<(), Failure> {
    let total = steps.len();
    let spinner = session.out.show_spinner("applying".to_owned());
    let progress = Progress::default();
    let show_progress = || spinner.set_message(format!("applying {} of {total}", progress.done.get() + 1));

    let may_overlap =
        |one: &Step, next: &Step| one.phase == next.phase && choose_lane(one).is_some() && choose_lane(next).is_some();
    for group in steps.chunk_by(may_overlap) {
        let mut lanes = BTreeMap::<_, Vec<&Step>>::new();
        for step in group {
            lanes.entry(choose_lane(step)).or_default().push(step);
        }

        let runs = stream::iter(lanes.into_values()).map(|lane| run_lane(client, lane, &progress, &show_progress));
        let results: Vec<_> = runs.buffer_unordered(CONCURRENT_STEPS).collect().await;
        let failed = results.into_iter().filter_map(Result::err).min_by_key(|(step, _)| step.line);
        if let Some((step, error)) = failed {
            spinner.finish_and_clear();
            return Err(explain_failed_step(step, &error, progress.done.get(), total));
        }
    }
    spinner.finish_and_clear();

    if total > 0 {
        session.out.say(&format!("changes applied: {total}"));
    }
    Ok(())
}

async fn run_lane<'a>(
    client: &Client,
    lane: Vec<&'a Step>,
    progress: &Progress,
    show_progress: &impl Fn(),
) -> Result<(), FailedStep<'a>> {
    for step in lane {
        if progress.has_failed.get() {
            break;
        }

        show_progress();
        if let Err(error) = step.run(client).await {
            progress.has_failed.set(true);
            return Err((step, Box::new(error)));
        }
        progress.done.update(|done| done + 1);
    }
    Ok(())
}

fn explain_failed_step(step: &Step, error: &ClientError, done: usize, total: usize) -> Failure {
    let advice = format!("{done} of {total} changes were applied. It is safe to run this again, with a new plan.");
    Failure::with_advice(error, &advice).prefixed(&format!("cannot {}: ", escape_invisible(&step.describe())))
}
