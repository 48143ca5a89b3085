//! Runs `render`, which writes secrets into files, as they are or within a template.
//!
//! The content of every file is ready before the first file is written. So a secret that cannot be read, or a broken template, leaves all
//! files as they were. Each file is replaced in one step. With `--watch`, the process asks the edge on its machine for the tags of the
//! values, and writes the files again after each change. If the command of a changed file fails, it runs again until it succeeds.

use std::{
    fs, io,
    os::unix::fs::{MetadataExt, PermissionsExt},
    path::Path,
    process::Command,
    sync::Arc,
};

use disk::FileAccess;
use nix::unistd::{Group, User};
use runtime::process::{Hangup, cancelled_by_signals, notify_ready, with_inherited_umask};
use tokio::time::Instant;
use types::Backoff;
use wire::v1;
use zeroize::Zeroizing;

use super::{
    Session,
    edge_reader::{EdgeReader, Following},
    render_file::{RenderFile, Target},
    template::{self, TemplateSecret, Values},
    variables,
};
use crate::{Failure, RenderArgs, advice::reword_field};

/// Ask the edge for new values this often.
const LOOK_EVERY: std::time::Duration = std::time::Duration::from_secs(2);
/// After a failure, try again after this time. The time doubles with each attempt.
const RETRY_AFTER: std::time::Duration = std::time::Duration::from_secs(2);
const RETRY_AFTER_MAX: std::time::Duration = std::time::Duration::from_secs(60);

pub(super) async fn run(session: &Session, arguments: RenderArgs) -> Result<(), Failure> {
    if !arguments.watch {
        return render_files(session, arguments).await;
    }
    let stopped = cancelled_by_signals(Hangup::Ignored).map_err(|error| Failure::failed(format!("cannot receive signals: {error}")))?;
    stopped.run_until_cancelled(render_files(session, arguments)).await.unwrap_or(Ok(()))
}

/// Writes the files, and with `--watch` goes on without end.
async fn render_files(session: &Session, arguments: RenderArgs) -> Result<(), Failure> {
    let plan: RenderFile = runtime::config::load(&arguments.file).map_err(|error| Failure::usage(types::with_causes(&error)))?;
    let plan = plan.resolve_paths(&arguments.file);
    let mut consumer = session.consumer_at_edge(&plan.consumer)?;
    if let Some(account) = &plan.account {
        consumer.account.clone_from(account);
    }
    let edge = EdgeReader::new(session, consumer, plan.edge.as_deref(), plan.token_file.as_deref())?;
    // Write the files once before watching. A mistake in the configuration or a template then ends the command, instead of only reaching
    // the log of a service that seems to run.
    let mut seen = edge.list_bound().await?.bound;
    let mut commands = Vec::new();
    let broken = write_all(session, &plan, &edge, &mut commands).await?;
    if !arguments.watch {
        return broken.map_or(Ok(()), Err);
    }
    notify_ready("the files are written");
    let mut following = edge.follow(session, LOOK_EVERY)?;
    let mut failure = broken;
    let mut said: Option<String> = None;
    let mut backoff = Backoff::new(RETRY_AFTER, RETRY_AFTER_MAX);
    loop {
        let text = failure.as_ref().map(ToString::to_string);
        if let Some(new) = text.as_ref().filter(|new| said.as_ref() != Some(new)) {
            session.out.say(new);
        }
        said = text;
        // A command may have an effect even if it fails, such as a restart. So the pauses between the attempts grow.
        let retry_at = failure.is_some().then(|| Instant::now() + backoff.next_pause());
        if failure.is_none() {
            backoff.reset();
        }
        seen = wait_for_new_tags(&edge, &mut following, seen, retry_at).await;
        failure = write_all(session, &plan, &edge, &mut commands).await.unwrap_or_else(Some);
    }
}

/// Waits until the tags differ from those in `seen`, or until `retry_at`,
/// and also while no edge answers. Returns the tags that it found last.
async fn wait_for_new_tags(
    edge: &EdgeReader,
    following: &mut Following,
    seen: Vec<v1::Bound>,
    retry_at: Option<Instant>,
) -> Vec<v1::Bound> {
    loop {
        let now = following.next(async || edge.list_bound().await).await.bound;
        if now != seen || retry_at.is_some_and(|at| at <= Instant::now()) {
            return now;
        }
    }
}

/// Reads the values of these secrets, all from one state.
async fn read_values(edge: &EdgeReader, wanted: &[TemplateSecret]) -> Result<Values, Failure> {
    if wanted.len() > wire::GET_MANY_MAX {
        return Err(Failure::usage(format!(
            "one file may use at most {} secrets, but this one needs {}",
            wire::GET_MANY_MAX,
            wanted.len()
        )));
    }
    let asked = wanted.iter().map(|one| {
        let which = one.previous.then(|| v1::wanted::Which::Pointer(v1::Pointer::Previous.into()));
        v1::Wanted { which, ..variables::parse_path(&one.name) }
    });
    let outcomes = edge.get_many(asked.collect()).await?;
    let values = wanted.iter().zip(outcomes).map(|(one, outcome)| match outcome {
        Ok(found) => Ok((one.clone(), Some(Zeroizing::new(found.value)))),
        Err(error) if one.previous && error.kind == wire::ErrorKind::Absent => Ok((one.clone(), None)),
        Err(error) => Err(Failure::with_kind(error.kind, format!("{}: {}", one.name, reword_field(&error.message)))),
    });
    values.collect()
}

async fn make_content(edge: &EdgeReader, target: &Target) -> Result<Zeroizing<Vec<u8>>, Failure> {
    let Some(path) = &target.template else {
        let wanted = TemplateSecret { name: target.secret.clone().unwrap_or_default(), previous: false };
        return Ok(read_values(edge, &[wanted]).await?.into_values().next().flatten().unwrap_or_default());
    };
    let source = fs::read_to_string(path).map_err(|error| Failure::usage(format!("cannot read {}: {error}", path.display())))?;
    let mut values = Arc::new(Values::new());
    loop {
        match template::fill(path, &source, &values)? {
            Ok(text) => return Ok(Zeroizing::new(text.as_bytes().to_vec())),
            Err(missing) => {
                let wanted: Vec<TemplateSecret> = values.keys().cloned().chain(missing).collect();
                values = Arc::new(read_values(edge, &wanted).await?);
            }
        }
    }
}

/// Writes the files whose content has changed, and runs their commands. `commands` holds those that still have to run, also from earlier
/// attempts. The files stay written if a command fails. Returns the failure of the last command that failed.
async fn write_all(
    session: &Session,
    plan: &RenderFile,
    edge: &EdgeReader,
    commands: &mut Vec<Vec<String>>,
) -> Result<Option<Failure>, Failure> {
    let written = write_changed(session, plan, edge, commands).await;
    // Run the commands even if a file could not be written, because the services of the other files need to know of their new secrets.
    let broken = run_commands(commands);
    written.map(|()| broken)
}

/// Writes the files whose content has changed, and adds their commands to `commands`. If one file cannot be written, the others still are.
async fn write_changed(session: &Session, plan: &RenderFile, edge: &EdgeReader, commands: &mut Vec<Vec<String>>) -> Result<(), Failure> {
    let mut contents = Vec::with_capacity(plan.file.len());
    for target in &plan.file {
        contents.push(make_content(edge, target).await?);
    }
    if let Some(folder) = &plan.folder {
        make_folder(folder).map_err(|error| Failure::failed(format!("cannot make the folder {}: {error}", folder.display())))?;
    }
    let mut written = Ok(());
    for (target, content) in plan.file.iter().zip(&contents) {
        match write_if_changed(target, content) {
            Ok(false) => {}
            Ok(true) => {
                session.out.say(&format!("wrote {}", target.path.display()));
                if !target.on_change.is_empty() && !commands.contains(&target.on_change) {
                    commands.push(target.on_change.clone());
                }
            }
            Err(failure) => written = Err(failure),
        }
    }
    written
}

/// Runs the commands, and keeps those that fail. Returns the failure of the last one that failed.
fn run_commands(commands: &mut Vec<Vec<String>>) -> Option<Failure> {
    let mut broken = None;
    commands.retain(|command| match run_command(command) {
        Ok(()) => false,
        Err(failure) => {
            broken = Some(failure);
            true
        }
    });
    broken
}

/// Creates a folder that every user may enter. The mode of each file in it decides who may read that file.
fn make_folder(folder: &Path) -> io::Result<()> {
    if folder.is_dir() {
        return Ok(());
    }
    fs::create_dir_all(folder)?;
    fs::set_permissions(folder, fs::Permissions::from_mode(0o755))
}

/// Replaces the file, unless its content, mode and owners are already right. Returns whether the content has changed.
fn write_if_changed(target: &Target, content: &[u8]) -> Result<bool, Failure> {
    let (owner, group) = (find_user(target.owner.as_deref())?, find_group(target.group.as_deref())?);
    let is_same = fs::read(&target.path).is_ok_and(|held| held == content);
    let is_as_wanted = |found: fs::Metadata| {
        found.mode() & 0o777 == target.mode.bits()
            && owner.is_none_or(|owner| owner == found.uid())
            && group.is_none_or(|group| group == found.gid())
    };
    if is_same && fs::symlink_metadata(&target.path).is_ok_and(is_as_wanted) {
        return Ok(false);
    }
    let written = disk::replace_file(&target.path, content, Some(FileAccess { mode: target.mode.bits(), owner, group }));
    written.map_err(|error| Failure::failed(format!("cannot write {}: {error}", target.path.display())))?;
    Ok(!is_same)
}

fn run_command(command: &[String]) -> Result<(), Failure> {
    let (program, rest) = command.split_first().ok_or_else(|| Failure::usage("on_change names no program"))?;
    let shown = Path::new(program).display();
    match with_inherited_umask(|| Command::new(program).args(rest).spawn()).and_then(|mut running| running.wait()) {
        Ok(status) if status.success() => Ok(()),
        Ok(status) => Err(Failure::failed(format!("the files are written, but {shown} failed: {status}"))),
        Err(error) => Err(Failure::failed(format!("the files are written, but {shown} cannot be run: {error}"))),
    }
}

fn find_user(name: Option<&str>) -> Result<Option<u32>, Failure> {
    let Some(name) = name else { return Ok(None) };
    let found = name.parse().ok().or_else(|| User::from_name(name).ok().flatten().map(|user| user.uid.as_raw()));
    found.map(Some).ok_or_else(|| Failure::usage(format!("this machine has no user {name}")))
}

fn find_group(name: Option<&str>) -> Result<Option<u32>, Failure> {
    let Some(name) = name else { return Ok(None) };
    let found = name.parse().ok().or_else(|| Group::from_name(name).ok().flatten().map(|group| group.gid.as_raw()));
    found.map(Some).ok_or_else(|| Failure::usage(format!("this machine has no group {name}")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn command_that_failed_runs_again_until_it_succeeds() {
        let folder = tempfile::tempdir().unwrap();
        let (service, told) = (folder.path().join("service"), folder.path().join("told"));
        let shell = |script: String| vec!["sh".to_owned(), "-c".to_owned(), script];
        let mut commands = vec![shell(format!("test -e {}", service.display())), shell(format!("printf x >> {}", told.display()))];
        assert!(run_commands(&mut commands).unwrap().to_string().contains("sh failed"));
        fs::write(&service, "").unwrap();
        assert!(run_commands(&mut commands).is_none() && commands.is_empty());
        assert_eq!(fs::read_to_string(told).unwrap(), "x", "the other one succeeded at once, and ran only once");
    }
}
