//! Decides which objects are a file's own. Patterns of two files can overlap, so the cluster records which file has
//! listed each object:
//!
//! | recorded for  | listed                      | not listed, but matched by `owns` |
//! |---------------|-----------------------------|-----------------------------------|
//! | this file     | managed                     | pruned                            |
//! | no file       | adopted                     | kept, and a difference            |
//! | another file  | an error, unless it's taken | ignored                           |
//!
//! Taking objects from a file also *releases* its other objects that `owns` matches: that file may be gone, and nothing
//! would ever report them. They count as recorded for no file until one lists them.
//!
//! A copy of a file often keeps its name. So a file prunes only what it has listed under its present patterns.

use std::collections::{BTreeMap, BTreeSet};

use cli_core::Failure;
use client::{Client, ClientError};
use sha2::{Digest, Sha256};
use wire::{ErrorKind, v1};

use crate::{
    cluster::Cluster,
    model::AccessFile,
    names::{ObjectId, Patterns},
    problem::{Problem, report_problems},
};

pub(crate) const NAME_BYTES_MAX: usize = 255;
const OBJECTS_PER_CALL: usize = 1000;
/// Takes the place of the hash of a file's patterns in the listing of a released object.
const RELEASED: u64 = 0;

/// A file without a name is named after its patterns. Its path will not do: every team has an `access.toml`.
pub(crate) fn identify_file(name: Option<&str>, owns: &Patterns) -> v1::FileIdentity {
    let patterns = Vec::from_iter(BTreeSet::from_iter(owns.0.iter().map(String::as_str))).join(" ");
    let patterns_tag = u64::from_be_bytes(Sha256::digest(&patterns).first_chunk().copied().unwrap_or_default());

    let name = match name {
        Some(name) => name.to_owned(),
        None if (1..=NAME_BYTES_MAX).contains(&patterns.len()) => patterns,
        None => format!("{patterns_tag:016x}"),
    };
    v1::FileIdentity { name, patterns_tag }
}

/// Whether `--prune` removes an object, given that the file does not list it.
pub(crate) fn is_prunable(file: &AccessFile, cluster: &Cluster, object: &ObjectId) -> bool {
    file.owns.own_object(object) && cluster.listings.get(object) == Some(&file.identity)
}

/// An unlisted object that the file's patterns match, but that it is not known to have listed.
pub(crate) struct Stray {
    pub(crate) object: ObjectId,
    pub(crate) cause: &'static str,
}

#[derive(Default)]
pub(crate) struct Ownership {
    /// The objects that move to this file, each with the name of its former one.
    pub(crate) taken: Vec<(ObjectId, String)>,
    pub(crate) strays: Vec<Stray>,
    /// The listed objects that exist, and those that the plan creates, unless they are recorded already.
    unrecorded: Vec<ObjectId>,
    created: Vec<ObjectId>,
    /// The objects to release, by the name of their file.
    released: BTreeMap<String, Vec<ObjectId>>,
}

impl Ownership {
    /// # Errors
    /// Fails if the file lists an object of another file that is not in `take_from`.
    pub(crate) fn compare(file: &AccessFile, cluster: &Cluster, take_from: &[String]) -> Result<Self, Failure> {
        let mut ownership = Self::default();
        let listings = &cluster.listings;

        let mut problems = Vec::new();
        for (object, line) in file.access.list_objects() {
            match listings.get(&object) {
                Some(recorded) if *recorded == file.identity => {}
                Some(other)
                    if other.name != file.identity.name
                        && (take_from.contains(&other.name) || other.patterns_tag == RELEASED) =>
                {
                    ownership.taken.push((object.clone(), other.name.clone()));
                    ownership.unrecorded.push(object);
                }
                Some(other) if other.name != file.identity.name => {
                    problems.push(Problem::new(line, explain_foreign_object(&object, &other.name)));
                }
                _ if !cluster.may_record(&object) => {}
                _ if cluster.access.has_object(&object) => ownership.unrecorded.push(object),
                _ => ownership.created.push(object),
            }
        }
        if !problems.is_empty() {
            // An app and its store are on one line.
            problems.sort_by_key(|problem| problem.line);
            problems.dedup_by_key(|problem| problem.line);
            return Err(report_problems(&file.name, ErrorKind::Precondition.exit_code(), problems));
        }

        for (object, _) in cluster.access.list_objects() {
            if !file.owns.own_object(&object) || file.access.has_object(&object) || !cluster.has_stake_in(&object) {
                continue;
            }
            let cause = match listings.get(&object) {
                None => "no file has listed it",
                Some(other) if other.patterns_tag == RELEASED => "it was released from another file",
                Some(other) if other.name != file.identity.name && take_from.contains(&other.name) => {
                    ownership.released.entry(other.name.clone()).or_default().push(object.clone());
                    "it is released from another file"
                }
                Some(other) if other.name == file.identity.name && *other != file.identity => {
                    "a file of this name has listed it with other `owns`"
                }
                Some(_) => continue,
            };
            ownership.strays.push(Stray { object, cause });
        }
        Ok(ownership)
    }

    /// Records the objects that exist. Call it before the first step, because it fails if another file was faster.
    pub(crate) async fn record_existing(
        &self,
        client: &Client,
        account: &str,
        file: &v1::FileIdentity,
    ) -> Result<(), ClientError> {
        for (name, objects) in &self.released {
            record(client, account, &v1::FileIdentity { name: name.clone(), patterns_tag: RELEASED }, objects, &[])
                .await?;
        }

        let take_from = Vec::from_iter(BTreeSet::from_iter(self.taken.iter().map(|(_, former)| former.clone())));
        record(client, account, file, &self.unrecorded, &take_from).await
    }

    pub(crate) async fn record_created(
        &self,
        client: &Client,
        account: &str,
        file: &v1::FileIdentity,
    ) -> Result<(), ClientError> {
        record(client, account, file, &self.created, &[]).await
    }
}

async fn record(
    client: &Client,
    account: &str,
    file: &v1::FileIdentity,
    objects: &[ObjectId],
    take_from: &[String],
) -> Result<(), ClientError> {
    for objects in objects.chunks(OBJECTS_PER_CALL) {
        let request = v1::RecordFileRequest {
            account: account.to_owned(),
            file: Some(file.clone()),
            objects: objects.iter().map(ObjectId::to_message).collect(),
            take_from: take_from.to_vec(),
            ..Default::default()
        };
        client.record_file(request).await?;
    }
    Ok(())
}

fn explain_foreign_object(object: &ObjectId, owner: &str) -> String {
    format!(
        "the {object} belongs to the file {owner:?}. If this is that file, add `name = {owner:?}` at its top. To move \
         it here, pass that name to --take-from"
    )
}
