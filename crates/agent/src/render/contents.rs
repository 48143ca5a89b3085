//! Makes the content of all files from one state of the edge.
//!
//! A template shows only while it runs which secrets it needs. So all files are made again and again. Each round reads
//! everything that was asked for so far, until no file asks for more. Only the last round counts.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
    sync::Arc,
};

use cli_core::Failure;
use wire::{ErrorKind, PublicError, v1};
use zeroize::Zeroizing;

use super::{
    filters::decode_base64,
    plan::{Encoding, Plan, Target},
    suspects::Suspects,
    template::{self, TemplateSecret, Unfilled, Values},
};
use crate::{
    candidate::{Candidate, Standing},
    edge_reader::EdgeReader,
    variables::parse_path,
};

/// The bytes of a file, or the reason why it cannot be made.
pub(super) type Content = Result<Zeroizing<Vec<u8>>, Unfilled>;

/// Describes the state from which contents were made.
pub(super) struct Basis {
    listed: v1::ListBoundReply,
    /// The list does not vouch for all values: it has no tags of previous values, and may come from an earlier state
    /// than they do.
    follows_position: bool,
    /// In the order of the plan.
    pub(super) files: Vec<FileValues>,
}

/// The values that went into one file.
#[derive(Clone, Default)]
pub(super) struct FileValues {
    /// Values that were read as `previous` are left out.
    pub(super) tags: Vec<u64>,
    pub(super) candidates: Vec<Candidate>,
}

impl Basis {
    /// This reads the candidates again. An edge that restarts forgets who has them, and their rollout would wait for
    /// ever.
    pub(super) async fn has_rollout_ended(&self, edge: &EdgeReader) -> Result<bool, Failure> {
        for candidate in self.files.iter().flat_map(|file| &file.candidates) {
            if candidate.ask_standing(edge).await? != Standing::RollingOut {
                return Ok(true);
            }
        }
        Ok(false)
    }

    pub(super) fn is_outdated_by(&self, now: &v1::ListBoundReply) -> bool {
        now.bound != self.listed.bound || (self.follows_position && now.position != self.listed.position)
    }
}

/// Returns the content of each file, in the order of the plan. `listed` was read just before. It fails only if the edge
/// does not answer.
pub(super) async fn make_all(
    edge: &EdgeReader,
    plan: &Plan,
    listed: v1::ListBoundReply,
    suspects: &Suspects,
) -> Result<(Vec<Content>, Basis), Failure> {
    let mut wanted = BTreeSet::<TemplateSecret>::new();
    let mut values = Arc::new(Values::new());
    let mut basis = Basis { listed, follows_position: false, files: Vec::new() };
    let mut versions = BTreeMap::<TemplateSecret, (u64, Option<Candidate>)>::new();
    loop {
        let mut asked = vec![BTreeSet::new(); plan.file.len()];
        let contents: Vec<_> =
            plan.file.iter().zip(&mut asked).map(|(target, asked)| make_content(target, &values, asked)).collect();
        wanted.extend(asked.iter().flatten().cloned());
        if wanted.len() == values.len() {
            for asked in &asked {
                let (tags, candidates): (_, Vec<_>) = asked.iter().filter_map(|one| versions.get(one)).cloned().unzip();
                basis.files.push(FileValues { tags, candidates: candidates.into_iter().flatten().collect() });
            }
            return Ok((contents, basis));
        }
        let outcomes = edge.get_many(wanted.iter().map(|one| suspects.avoid(build_wanted(one))).collect()).await?;
        basis.follows_position = wanted.iter().any(|one| one.previous)
            || outcomes.iter().flatten().any(|found| found.position != basis.listed.position);
        let recognise = |(one, outcome): (&TemplateSecret, &Result<v1::Found, PublicError>)| {
            let found = outcome.as_ref().ok().filter(|_| !one.previous)?;
            Some((one.clone(), (found.tag, Candidate::recognise(&build_wanted(one), found))))
        };
        versions = wanted.iter().zip(&outcomes).filter_map(recognise).collect();
        let read = wanted.iter().zip(outcomes).map(|(one, outcome)| {
            let value = match outcome {
                Ok(found) => Ok(Zeroizing::new(found.value)),
                Err(error) if one.previous && error.kind == ErrorKind::Absent => Ok(Zeroizing::default()),
                Err(error) => Err(Failure::for_value(&one.name, &error)),
            };
            (one.clone(), value)
        });
        values = Arc::new(read.collect());
    }
}

/// Fails if a template is wrong whatever the values are.
pub(super) fn reject_mistakes(contents: &[Content]) -> Result<(), Failure> {
    contents.iter().try_for_each(|content| match content {
        Err(Unfilled::Mistake(failure)) => Err(failure.clone()),
        _ => Ok(()),
    })
}

fn build_wanted(secret: &TemplateSecret) -> v1::Wanted {
    let which = secret.previous.then(|| v1::wanted::Which::Pointer(v1::Pointer::Previous.into()));
    v1::Wanted { which, ..parse_path(&secret.name) }
}

/// Adds the secrets that the file asks for to `wanted`. The result means nothing if one of them is not in `values` yet.
fn make_content(target: &Target, values: &Arc<Values>, wanted: &mut BTreeSet<TemplateSecret>) -> Content {
    let content = match &target.template {
        Some(path) => {
            let unreadable =
                |error| Unfilled::Mistake(Failure::usage(format!("cannot read {}: {error}", path.display())));
            template::fill(path, &fs::read_to_string(path).map_err(unreadable)?, values, wanted)?
        }
        None => {
            let secret = TemplateSecret { name: target.secret.clone().unwrap_or_default(), previous: false };
            let value = values.get(&secret).cloned();
            wanted.insert(secret);
            value.transpose().map_err(Unfilled::Value)?.unwrap_or_default()
        }
    };
    let undecodable =
        || Unfilled::Value(Failure::usage(format!("the content of {} is not base64", target.path.display())));
    match target.decode {
        Some(Encoding::Base64) => decode_base64(&content).ok_or_else(undecodable),
        None => Ok(content),
    }
}
