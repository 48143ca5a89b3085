//! Renders the content of all files from one consistent state of the edge.
//!
//! The secrets that a template needs are known only by running it, so rendering repeats in rounds. Each round reads all
//! secrets requested so far, until no file requests a new one. Only the last round's output is used.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
    path::PathBuf,
    sync::Arc,
};

use cli_core::Failure;
use serde::{Deserialize, Serialize};
use wire::{ErrorKind, PublicError, v1};
use zeroize::Zeroizing;

use super::{
    filters::decode_base64,
    template::{self, ContentError, TemplateSecret, Values},
};
use crate::{
    candidate::{Candidate, CandidateStatus},
    edge_reader::EdgeReader,
    variables::{find_source, parse_path},
};

/// Where the content of a file, or of a key in a Kubernetes Secret, comes from.
pub(super) struct Source {
    /// Names the file or key in errors.
    pub(super) label: String,
    pub(super) secret: Option<String>,
    pub(super) template: Option<PathBuf>,
    pub(super) decode: Option<Encoding>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(super) enum Encoding {
    Base64,
}

/// The bytes of a file, or the reason why it cannot be rendered.
pub(super) type Content = Result<Zeroizing<Vec<u8>>, ContentError>;

/// The edge state from which the contents were rendered.
pub(super) struct Basis {
    listed: v1::ListBoundReply,
    /// Whether to render again whenever the edge's position advances. Normally, changes are detected by comparing the
    /// tags in `listed`. That does not work if a template reads a previous value, or if `listed` is older than the
    /// values that were read.
    follows_position: bool,
    /// The values that each file uses, in the order of the configuration.
    pub(super) files: Vec<FileValues>,
}

/// The values that went into one file.
#[derive(Clone, Default)]
pub(super) struct FileValues {
    /// The tags of the values. A value that a template read as `previous` has none of its own.
    pub(super) tags: Vec<u64>,
    pub(super) candidates: Vec<Candidate>,
}

impl Basis {
    /// Reads the candidates again, and returns whether any of their rollouts has finished. If the edge has restarted,
    /// the reads also register this process as a holder again. Otherwise the rollout would wait forever.
    pub(super) async fn has_rollout_finished(&self, edge: &EdgeReader) -> Result<bool, Failure> {
        for candidate in self.files.iter().flat_map(|file| &file.candidates) {
            if candidate.fetch_status(edge).await? != CandidateStatus::RollingOut {
                return Ok(true);
            }
        }
        Ok(false)
    }

    pub(super) fn is_outdated_by(&self, now: &v1::ListBoundReply) -> bool {
        now.bound != self.listed.bound
            || now.app != self.listed.app
            || (self.follows_position && now.position != self.listed.position)
    }
}

/// Returns the content of each source. `listed` must have just been read. `redirect` can select another version of a
/// secret. Fails only if the call to the edge fails.
pub(super) async fn render_all(
    edge: &EdgeReader,
    sources: &[Source],
    listed: v1::ListBoundReply,
    redirect: impl Fn(v1::Wanted) -> v1::Wanted,
) -> Result<(Vec<Content>, Basis), Failure> {
    let mut wanted = BTreeSet::<TemplateSecret>::new();
    let mut values = Arc::new(Values::new());
    let mut basis = Basis { listed, follows_position: false, files: Vec::new() };
    let mut versions = BTreeMap::<TemplateSecret, (u64, Option<Candidate>)>::new();

    loop {
        let mut requested = vec![BTreeSet::new(); sources.len()];
        let contents: Vec<_> = sources
            .iter()
            .zip(&mut requested)
            .map(|(source, requested)| render_source(source, &values, requested))
            .collect();
        wanted.extend(requested.iter().flatten().cloned());

        // Done once no file requests a secret that has not been read.
        if wanted.len() == values.len() {
            for requested in &requested {
                let (tags, candidates): (_, Vec<_>) =
                    requested.iter().filter_map(|secret| versions.get(secret)).cloned().unzip();
                basis.files.push(FileValues { tags, candidates: candidates.into_iter().flatten().collect() });
            }
            return Ok((contents, basis));
        }

        let outcomes = edge.get_many(wanted.iter().map(|secret| redirect(build_wanted(secret))).collect()).await?;
        basis.follows_position = wanted.iter().any(|secret| secret.previous)
            || outcomes.iter().flatten().any(|found| found.position != basis.listed.position);

        let recognise = |(secret, outcome): (&TemplateSecret, &Result<v1::Found, PublicError>)| {
            if secret.previous {
                return Some((secret.clone(), (find_tag_for_previous(&basis.listed, &wanted, secret)?, None)));
            }
            let found = outcome.as_ref().ok()?;
            Some((secret.clone(), (found.tag, Candidate::recognise(&build_wanted(secret), found))))
        };
        versions = wanted.iter().zip(&outcomes).filter_map(recognise).collect();

        let read = wanted.iter().zip(outcomes).map(|(secret, outcome)| {
            let value = match outcome {
                Ok(found) => Ok(Zeroizing::new(found.value)),
                Err(error) if secret.previous && error.kind == ErrorKind::Absent => Ok(Zeroizing::default()),
                Err(error) => Err(Failure::for_value(&secret.name, &error)),
            };
            (secret.clone(), value)
        });
        values = Arc::new(read.collect());
    }
}

/// A reader of only the previous value must not keep an old version from being retired, but it does use the secret. So
/// it counts as a holder of the current version, unless that is a candidate, which it has not tried.
fn find_tag_for_previous(
    listed: &v1::ListBoundReply,
    wanted: &BTreeSet<TemplateSecret>,
    secret: &TemplateSecret,
) -> Option<u64> {
    if wanted.contains(&TemplateSecret { previous: false, ..secret.clone() }) {
        return None;
    }
    let entry = find_source(listed, &parse_path(&secret.name))?;
    entry.settled_previous.is_none().then_some(entry.tag)
}

/// Reads the templates for change detection only.
pub(super) fn read_templates(sources: &[Source]) -> Vec<Option<Vec<u8>>> {
    sources.iter().filter_map(|source| source.template.as_ref()).map(|path| fs::read(path).ok()).collect()
}

/// Fails if a template has an error that does not depend on the values.
pub(super) fn check_templates(contents: &[Content]) -> Result<(), Failure> {
    contents.iter().try_for_each(|content| match content {
        Err(ContentError::Template(failure)) => Err(failure.clone()),
        _ => Ok(()),
    })
}

fn build_wanted(secret: &TemplateSecret) -> v1::Wanted {
    let which = secret.previous.then(|| v1::wanted::Which::Pointer(v1::Pointer::Previous.into()));
    v1::Wanted { which, ..parse_path(&secret.name) }
}

/// Renders one file, and adds the secrets that it uses to `wanted`. If any of those secrets is missing from `values`,
/// the caller must read it and render again.
fn render_source(source: &Source, values: &Arc<Values>, wanted: &mut BTreeSet<TemplateSecret>) -> Content {
    let content = match &source.template {
        Some(path) => {
            let unreadable =
                |error| ContentError::Template(Failure::usage(format!("cannot read {}: {error}", path.display())));
            template::fill(path, &fs::read_to_string(path).map_err(unreadable)?, values, wanted)?
        }
        None => {
            let secret = TemplateSecret { name: source.secret.clone().unwrap_or_default(), previous: false };
            let value = values.get(&secret).cloned();
            wanted.insert(secret);
            value.transpose().map_err(ContentError::Value)?.unwrap_or_default()
        }
    };

    let undecodable = || ContentError::Value(Failure::usage(format!("the content of {} is not base64", source.label)));
    match source.decode {
        Some(Encoding::Base64) => decode_base64(&content).ok_or_else(undecodable),
        None => Ok(content),
    }
}
