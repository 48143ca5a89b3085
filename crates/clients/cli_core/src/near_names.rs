//! Suggests the names that a user may have meant. The candidates are always names that the user may see.

use std::collections::BTreeSet;

use wire::{reason, v1};

use crate::{Failure, Session, fetch_all_pages};

/// The least Jaro similarity of a name that is worth suggesting.
const SIMILARITY_MIN: f64 = 0.8;
const SUGGESTED_MAX: usize = 3;

/// Returns a question such as "Did you mean DB?", or `None` if `name` is known or nothing is similar.
pub fn suggest_near_names(name: &str, known: impl IntoIterator<Item = String>) -> Option<String> {
    let known = BTreeSet::from_iter(known);
    if known.contains(name) {
        return None;
    }

    let rate = |known: String| (strsim::jaro(&known.to_lowercase(), &name.to_lowercase()), known);
    let mut similar: Vec<_> = known.into_iter().map(rate).filter(|(score, _)| *score >= SIMILARITY_MIN).collect();
    similar.sort_by(|(one, _), (other, _)| other.total_cmp(one));

    let names: Vec<_> = similar.into_iter().take(SUGGESTED_MAX).map(|(_, name)| name).collect();
    if names.is_empty() { None } else { Some(format!("Did you mean {}?", names.join(" or "))) }
}

impl Failure {
    pub fn with_near_names(self, name: &str, known: impl IntoIterator<Item = String>) -> Self {
        match suggest_near_names(name, known) {
            Some(question) => self.with_second_line(&question),
            None => self,
        }
    }
}

impl Session {
    /// Adds similar names of apps to a failure that a misspelling of one of `names` can cause.
    pub async fn suggest_app(&self, names: &[&str], failure: Failure) -> Failure {
        if !matches!(failure.reason(), Some("no_app" | "read_not_granted" | reason::ABSENT_OR_HIDDEN)) {
            return failure;
        }

        // Suggestions are optional, so ignore a failure to list the apps.
        let apps = Box::pin(self.list_app_names()).await.unwrap_or_default();
        let without_kind = names.iter().filter_map(|name| name.rsplit('/').next());
        without_kind.fold(failure, |failure, name| failure.with_near_names(name, apps.clone()))
    }

    async fn list_app_names(&self) -> Result<Vec<String>, Failure> {
        let client = self.control()?;
        let account = self.account()?;
        let apps = fetch_all_pages(|page| {
            let request = v1::ListAppsRequest { account: account.clone(), page: Some(page), ..Default::default() };
            async { client.list_apps(request).await.map(|reply| (reply.apps, reply.next_page)) }
        });
        Ok(apps.await?.into_iter().filter_map(|app| app.consumer).map(|consumer| consumer.name).collect())
    }
}
