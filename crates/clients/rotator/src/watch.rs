//! Collects what the database's listings show about sessions, until it is reported to the cluster. Whatever is lost in
//! a crash was never reported as watched time either, so a crash cannot make a user look unused.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use tokio::time::Instant;
use types::ORIGINAL_USER;
use wire::v1::{self, UserState};

use crate::{
    listing::Listing,
    users::{awaits_operator, is_issued, is_watched},
};

/// A report is a write to the Raft log, so watched time is reported in portions: a tenth of the quiet period, within
/// these limits.
const REPORT_INTERVAL_MIN: Duration = Duration::from_secs(1);
const REPORT_INTERVAL_MAX: Duration = Duration::from_secs(300);
/// The longest pause between two samples that still counts as watching.
const GAP_MAX: Duration = Duration::from_secs(5);

#[derive(Default)]
pub(crate) struct Watch {
    /// The users of the cluster's record that have had a session since the last report.
    pub(crate) seen: BTreeSet<String>,
    pub(crate) watched: Duration,
    last_sample: Option<Instant>,
    logins: BTreeMap<String, u64>,
}

impl Watch {
    /// Notes the sessions in a listing that was made after `record` was read.
    pub(crate) fn add_sessions(&mut self, record: &v1::Rotator, listing: &Listing) {
        self.logins.retain(|name, _| listing.contains(name));

        for (name, listed) in &listing.users {
            // The sessions of a pending user are those of its test.
            let known = record.users.iter().find(|user| user.name == *name);
            let is_managed = known.is_some_and(is_issued);
            if !is_managed && known.is_some_and(|user| user.state() != UserState::Unmanaged || user.kept) {
                continue;
            }

            // A count restarts with its server, so any change but a reset shows a login.
            let mut has_logged_in = false;
            if let Some(logins) = listed.logins {
                has_logged_in =
                    self.logins.insert(name.clone(), logins).is_some_and(|last| last != logins && logins > 0);
            }
            if !listed.has_sessions && !has_logged_in {
                continue;
            }

            if known.is_some() {
                self.seen.insert(name.clone());
            }
            // The original value could belong to any user that the cluster does not manage.
            if !is_managed && record.users.iter().any(|user| user.name == ORIGINAL_USER) {
                self.seen.insert(ORIGINAL_USER.to_owned());
            }
        }
    }

    /// Counts a finished sample that was asked to last for `length`, and the short pause before it, as watched time.
    pub(crate) fn add_time(&mut self, started: Instant, length: Duration) {
        let now = Instant::now();
        let gap = self.last_sample.replace(now).map_or(Duration::ZERO, |last| started - last);
        if gap <= GAP_MAX {
            self.watched += gap;
        }
        // The limit leaves out the time for which this process or the recipe was stopped.
        self.watched += (now - started).min(length + GAP_MAX);
    }

    /// Whether the cluster must learn now what has been seen.
    pub(crate) fn is_report_due(&self, record: &v1::Rotator) -> bool {
        let interval = Duration::from_millis(record.quiet_period_ms / 10);
        let has_enough_time = self.watched >= interval.clamp(REPORT_INTERVAL_MIN, REPORT_INTERVAL_MAX);

        let mut seen = record.users.iter().filter(|user| self.seen.contains(&user.name));
        let has_news =
            seen.any(|user| user.last_seen_ms == 0 || (user.state() == UserState::Old && !user.has_sessions));
        has_news || (has_enough_time && record.users.iter().any(|user| is_watched(user) || awaits_operator(user)))
    }

    pub(crate) fn clear(&mut self) {
        self.seen.clear();
        self.watched = Duration::ZERO;
    }
}
