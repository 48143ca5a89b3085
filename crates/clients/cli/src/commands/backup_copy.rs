//! Runs `backup save DIR`, which keeps a copy of the control plane's backup directory current.

use std::{
    fs, io,
    os::unix::fs::DirBuilderExt,
    path::{Component, Path},
    time::Duration,
};

use cli_core::{Failure, Following, Session};
use client::Client;
use disk::{PendingFile, RealDisk};
use futures::FutureExt;
use runtime::signals;
use wire::{ErrorKind, v1};

const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// A backup stays for this long whatever the server says, so that a compromised one cannot empty the copy at once.
const BACKUP_AGE_MIN: Duration = Duration::from_secs(3 * 86_400);
const SUBDIRECTORIES: [&str; 3] = ["", "log/", "audit/"];
const EXTENSIONS: [&str; 3] = [".cbsnap", ".cblog", ".cbaudit"];

pub(super) async fn run(session: &Session, dir: &Path, once: bool) -> Result<(), Failure> {
    let service = session.for_service();
    let service = if once { session } else { &service };
    let mut client = service.control()?;
    for name in SUBDIRECTORIES {
        fs::DirBuilder::new()
            .recursive(true)
            .mode(0o700)
            .create(dir.join(name))
            .map_err(|error| reject_file(dir, &error))?;
    }

    while !update(&client, dir).await? {}
    session.out.say(&format!("{} is up to date", dir.display()));
    if once {
        return Ok(());
    }

    let mut following = Following::new(session, POLL_INTERVAL, "copy the backups", "copying the backups again");
    let keep_current = async {
        loop {
            if signals::wait_for_reload().now_or_never().is_some() {
                match service.control() {
                    Ok(reloaded) => client = reloaded,
                    Err(failure) => {
                        session.out.warn(&format!("cannot reload the context; keeping the old one: {failure}"))
                    }
                }
            }
            if let Err(failure) = following.next_or_give_up(async || update(&client, dir).await).await {
                return failure;
            }
        }
    };
    signals::listen_for_stop().run_until_cancelled(Box::pin(keep_current)).await.map_or(Ok(()), Err)
}

fn reject_file(path: &Path, error: &io::Error) -> Failure {
    Failure::failed(format!("cannot write {}: {error}", path.display()))
}

/// Whether the server may make this command write or delete a file of this name.
fn is_backup_name(name: &str) -> bool {
    let is_plain = |file: &str| Path::new(file).components().eq([Component::Normal(file.as_ref())]);
    let has_form = |(prefix, extension): (&&str, &str)| {
        name.ends_with(extension) && name.strip_prefix(prefix).is_some_and(is_plain)
    };
    SUBDIRECTORIES.iter().zip(EXTENSIONS).any(has_form)
}

fn list_files(dir: &Path) -> io::Result<Vec<v1::BackupFile>> {
    let mut files = Vec::new();
    for prefix in SUBDIRECTORIES {
        for entry in fs::read_dir(dir.join(prefix))? {
            let name = format!("{prefix}{}", entry?.file_name().display());
            if is_backup_name(&name) {
                files.push(v1::BackupFile { bytes: dir.join(&name).metadata()?.len(), name });
            }
        }
    }
    Ok(files)
}

/// Returns false if the server's files have changed meanwhile. Nothing is deleted then.
async fn update(client: &Client, dir: &Path) -> Result<bool, Failure> {
    let files = list_files(dir).map_err(|error| Failure::failed(format!("cannot read {}: {error}", dir.display())))?;
    let reply = client.compare_backups(v1::CompareBackupsRequest { files }).await?;

    let mut is_complete = true;
    for file in reply.missing.iter().filter(|file| is_backup_name(&file.name)) {
        is_complete &= download(client, dir, file).await?;
    }

    for name in reply.obsolete.iter().filter(|name| is_complete && is_backup_name(name)) {
        let path = dir.join(name);
        let age = path.metadata().and_then(|found| found.modified()).ok().and_then(|time| time.elapsed().ok());
        if !name.ends_with(".cbsnap") || age.is_some_and(|age| age > BACKUP_AGE_MIN) {
            fs::remove_file(&path).map_err(|error| reject_file(&path, &error))?;
        }
    }
    Ok(is_complete)
}

/// Returns false if the file has vanished, or another node has responded.
async fn download(client: &Client, dir: &Path, wanted: &v1::BackupFile) -> Result<bool, Failure> {
    let path = dir.join(&wanted.name);
    let reject = |error: io::Error| reject_file(&path, &error);
    let mut file = PendingFile::create_as(&RealDisk, &path, path.with_file_name(".download.part")).map_err(reject)?;

    let mut offset = 0;
    let mut node = None;
    while offset < wanted.bytes {
        let part = match client.read_backup_file(v1::ReadBackupFileRequest { name: wanted.name.clone(), offset }).await
        {
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(false),
            read => read?,
        };
        if part.data.is_empty() || *node.get_or_insert(part.node_id) != part.node_id {
            return Ok(false);
        }
        file.write(&part.data).map_err(reject)?;
        offset += part.data.len() as u64;
    }

    if offset == wanted.bytes {
        file.finish().map_err(reject)?;
    }
    Ok(offset == wanted.bytes)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn server_can_name_no_file_outside_the_copy() {
        assert!(["a.cbsnap", "log/a.cblog", "audit/a.cbaudit"].into_iter().all(is_backup_name));
        for name in ["../a.cbsnap", "/a.cbsnap", "log/../../a.cblog", "log/a.cbsnap", "notes.txt", "log//a.cblog"] {
            assert!(!is_backup_name(name), "{name}");
        }
    }
}
