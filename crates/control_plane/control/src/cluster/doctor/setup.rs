//! Checks the dashboard's certificate and the backup directory. A running node keeps working if either is broken, so
//! the problem would otherwise go unnoticed until the next restart or failover.

use std::{sync::Arc, time::Duration};

use runtime::{
    RealDisk,
    config::ControlConfig,
    jobs::{Job, step},
    tls::BrowserTls,
};
use seams::Disk;
use types::{to_millis, with_causes};
use wire::internal::SetupReport;

use super::expiry::NOTICE_MAX;
use crate::{core::Core, keys::run_blocking};

const CHECK_INTERVAL: Duration = Duration::from_secs(1);
const SHORTAGE_NOTICE: Duration = Duration::from_secs(86_400);

pub(super) fn watch(core: &Arc<Core>, config: Arc<ControlConfig>) {
    core.jobs.start(
        Job { delay: CHECK_INTERVAL, ..Job::new("check_setup", CHECK_INTERVAL) },
        (core.clone(), config),
        |shared| {
            let (core, config) = shared.clone();
            // Use a blocking thread, because the backup directory is often a network mount, which can hang.
            step(run_blocking(move || *core.doctor.setup.lock() = Some(check_setup(&core, &config))))
        },
    );
}

fn check_setup(core: &Core, config: &ControlConfig) -> SetupReport {
    let mut report = SetupReport { has_backup_schedule: core.backups.every.is_some(), ..SetupReport::default() };
    let directory = &core.backups.dir;
    let now = core.now();

    let create = || if directory.is_dir() { Ok(()) } else { RealDisk.create_dir_all(directory) };
    if report.has_backup_schedule
        && let Err(error) = create().and_then(|()| runtime::check_writable(directory))
    {
        report.backup_problem = format!("cannot write to {}: {error}", directory.display());
    }

    let shortened_at = *core.backups.shortened_at.lock();
    if shortened_at.is_some_and(|at| core.clock.monotonic() < at + SHORTAGE_NOTICE) {
        report.backup_shortage = format!("has deleted backups in {} early, for lack of space", directory.display());
    }

    let corrupt = core.audit.log.list_corrupt_dirs();
    if !corrupt.is_empty() {
        report.audit_problem = format!("has moved corrupt audit files to {}", types::join_first(&corrupt, 3));
    }

    let Some(dashboard) = &config.dashboard else { return report };
    if core.is_open() && core.dashboard.get().is_none() {
        report.dashboard_problem = format!("could not listen on {} (dashboard.listen)", dashboard.listen);
    } else if let Some((cert, key)) = dashboard.cert.as_ref().zip(dashboard.key.as_ref()) {
        match BrowserTls::check_files(cert, key, now) {
            Ok(validity) => {
                // Warn only in the last quarter of the certificate's lifetime, because ACME clients usually renew when
                // a third is left.
                let left = validity.not_after.since(now);
                let notice = NOTICE_MAX.min(validity.not_after.since(validity.not_before) / 4);
                report.dashboard_expires_in_ms = (left < notice).then(|| to_millis(left));
            }
            Err(error) => {
                report.dashboard_problem = format!("cannot use its dashboard certificate: {}", with_causes(&error))
            }
        }
    }
    report
}
