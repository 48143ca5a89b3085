//! Groups an account's apps by project. The state has no such index, so a node keeps the result until an app changes.

use std::{
    cmp::Ordering,
    collections::{BTreeMap, VecDeque},
    sync::Arc,
};

use parking_lot::Mutex;
use state::{RecordError, State, limits::PAGE_MAX, read_all_pages, record::AppRecord};
use types::{AccountId, ConsumerRef};

use crate::caches::recent::RecentChanges;
use crate::request::names::name_app;

/// How many accounts a node caches. One with 10,000 apps takes about 4 MB.
const CACHED_ACCOUNTS_MAX: usize = 4;
/// The usual order of environments, by how their names begin. Other names come before `prod`.
const STAGES: [&str; 5] = ["local", "dev", "test", "qa", "stag"];

pub(crate) struct ListedApp {
    pub(crate) consumer: ConsumerRef,
    pub(crate) record: AppRecord,
    /// Its name, project and environment in lower case, each on a line.
    searched: String,
}

impl ListedApp {
    /// `search` must be in lower case.
    pub(crate) fn matches(&self, search: &str) -> bool {
        self.searched.contains(search)
    }
}

/// The apps of each project, by the project's name. Each app without a project follows as a group of its own.
type Projects = Arc<[Vec<ListedApp>]>;

#[derive(Default)]
pub(crate) struct ProjectCache(Mutex<VecDeque<(AccountId, u64, Projects)>>);

impl ProjectCache {
    pub(crate) fn read(
        &self,
        recent: &RecentChanges,
        state: &State,
        account: AccountId,
    ) -> Result<Projects, RecordError> {
        let Some(edition) = recent.find_app_edition(state.position()) else { return group_apps(state, account) };
        if let Some((.., projects)) = self.0.lock().iter().find(|cached| (cached.0, cached.1) == (account, edition)) {
            return Ok(projects.clone());
        }

        let projects = group_apps(state, account)?;
        let mut cached = self.0.lock();
        cached.retain(|(_, other, _)| *other == edition);
        cached.push_front((account, edition, projects.clone()));
        cached.truncate(CACHED_ACCOUNTS_MAX);
        Ok(projects)
    }
}

/// Returns the apps of the project with this name.
pub(crate) fn find_project<'a>(projects: &'a Projects, name: &str) -> &'a [ListedApp] {
    let found = projects.binary_search_by(|apps| match apps.first().and_then(|app| app.record.project.as_ref()) {
        Some(project) => project.as_str().cmp(name),
        None => Ordering::Greater,
    });
    found.map_or(&[], |index| &projects[index])
}

fn group_apps(state: &State, account: AccountId) -> Result<Projects, RecordError> {
    let mut projects = BTreeMap::<String, Vec<ListedApp>>::new();
    let mut others = Vec::new();
    for app in read_all_pages(|after| state.apps(account, after, PAGE_MAX, |_| true)) {
        let (consumer, record) = app?;
        let project = record.project.as_ref().map_or("", |project| project.as_str()).to_owned();
        let searched = [&name_app(&consumer), &project, name_environment(&record)].join("\n").to_lowercase();

        let app = ListedApp { consumer, record, searched };
        if project.is_empty() {
            others.push(vec![app]);
        } else {
            projects.entry(project).or_default().push(app);
        }
    }

    for apps in projects.values_mut() {
        apps.sort_by_cached_key(|app| rank_environment(name_environment(&app.record)));
    }
    Ok(projects.into_values().chain(others).collect())
}

pub(crate) fn name_environment(app: &AppRecord) -> &str {
    app.environment.as_ref().map_or("", |environment| environment.as_str())
}

pub(crate) fn rank_environment(name: &str) -> usize {
    let name = name.to_ascii_lowercase();
    if name.starts_with("prod") {
        return STAGES.len() + 1;
    }
    STAGES.iter().position(|stage| name.starts_with(stage)).unwrap_or(STAGES.len())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn environments_are_ordered_from_development_to_production() {
        let mut names = ["Production", "eu", "staging", "dev"];
        names.sort_by_key(|name| rank_environment(name));
        assert_eq!(names, ["dev", "staging", "eu", "Production"]);
    }
}
