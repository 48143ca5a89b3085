//! Commands and lookups for the key domain tests.

use wire::ErrorKind;

use crate::process::{Fleet, Run, until};

pub async fn run(fleet: &Fleet, line: &str) -> Run {
    fleet.cli.ok(&line.split(' ').collect::<Vec<_>>()).await
}

pub async fn read(fleet: &Fleet, edge: &str, binding: &str) -> Result<String, ErrorKind> {
    fleet
        .reader(edge)
        .get(binding)
        .await
        .map(|found| String::from_utf8(found.value.clone()).unwrap())
        .map_err(|error| error.kind())
}

pub async fn until_read(fleet: &Fleet, edge: &str, binding: &str, wanted: Result<&str, ErrorKind>) {
    until(&format!("{edge} to return {wanted:?} for {binding}"), async || match read(fleet, edge, binding).await {
        found if found == wanted.map(str::to_owned) => Ok(()),
        found => Err(format!("{found:?}")),
    })
    .await;
}
