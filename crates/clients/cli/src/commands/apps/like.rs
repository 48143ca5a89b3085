//! Runs the part of `app create --like` that copies another app. The values never leave the cluster.

use std::collections::BTreeMap;

use cli_core::{AppCreate, Failure, PlaceArgs, Session, fetch_all_pages};
use client::{Client, ErrorKind};
use display::non_empty;
use wire::v1::{self, bind_request::Target};

/// The most variables that one promotion can name.
const PROMOTED_MAX: usize = 1000;

/// The app that the new one is like.
pub(super) struct Model<'a> {
    session: &'a Session,
    client: &'a Client,
    app: v1::App,
    /// The variables that come from its own store.
    variables: Vec<v1::VariableSource>,
    /// The place of the new app.
    pub(super) place: PlaceArgs,
}

impl<'a> Model<'a> {
    /// The new app gets the place in `arguments`, or else keeps that of its `existing` store, or else gets the model's.
    pub(super) async fn fetch(
        session: &'a Session,
        client: &'a Client,
        name: &str,
        existing: Option<&v1::Store>,
        existing_secrets: usize,
        arguments: &AppCreate,
    ) -> Result<Self, Failure> {
        let shown = client.show_app(v1::ShowAppRequest { consumer: Some(session.consumer(name)?) }).await?;
        let app = shown.app.unwrap_or_default();

        let mut place = arguments.place.clone();
        let project = existing.map_or(&app.project, |store| &store.project);
        place.project = place.project.or_else(|| non_empty(project.clone()));
        if place.environment().is_none() {
            place.environment = non_empty(existing.map_or(&app.environment, |store| &store.environment).clone());
        }
        let mut questions = Vec::new();
        let to = place.environment.as_deref().unwrap_or("all environments");
        if app.environment.is_empty() {
            let store = Some(session.store(&app.store_id)?);
            let domain = client.show_store(v1::ShowStoreRequest { store }).await?.domain;
            if domain != types::KeyDomain::global().as_str() && existing.is_none_or(|store| store.domain != domain) {
                questions.push(format!("edges outside the key domain {domain} may get the values of {name}"));
            }
        } else if to != app.environment {
            let from = &app.environment;
            questions.push(format!("the edges of {to} will be able to decrypt the values that {name} has in {from}"));
        }
        if existing_secrets > 0 {
            let target = &arguments.access.app;
            questions.push(format!("{target} exists, and its secrets ({existing_secrets}) keep their values"));
        }
        for question in questions.iter().filter(|_| !arguments.access.dry_run) {
            session.prompt_to_continue(question, arguments.yes)?;
            if arguments.yes {
                session.out.warn(&format!("warning: {question}"));
            }
        }

        let mut variables = Vec::new();
        for variable in shown.variables {
            if !matches!(&variable.sources[..], [only] if only.origin() == v1::VariableOrigin::OwnStore) {
                continue;
            }
            // The copy gets what the app's program gets.
            let name = &variable.name;
            match variable.status() {
                v1::VariableStatus::Denied => session.out.warn(&format!(
                    "warning: {name} lacks the app's scope, so it is left out, and hides no shared value in the copy"
                )),
                v1::VariableStatus::Withheld => {
                    session.out.warn(&format!("warning: {name} is withheld from the app, so it is left out"));
                }
                _ => variables.extend(variable.sources),
            }
        }
        Ok(Self { session, client, app, variables, place })
    }

    /// Adds what the new app lacks, so that a second run completes the first. It has the `existing` secrets.
    pub(super) async fn copy_to(
        &self,
        target: &v1::ConsumerRef,
        existing: &BTreeMap<String, v1::Secret>,
        dry_run: bool,
    ) -> Result<Option<v1::Receipt>, Failure> {
        let missing = self.variables.iter().filter(|source| !existing.contains_key(&source.secret_name));
        let names = Vec::from_iter(missing.map(|source| types::variables::name_variable(&source.secret_name)));
        let bindings = self.list_shared_bindings().await?;
        let summary = format!("values to copy to {}: {}; bindings: {}", target.name, names.len(), bindings.len());
        self.session.out.say(&summary);
        if dry_run {
            return Ok(None);
        }

        let mut receipt = None;
        if !self.app.allowed.is_empty() {
            let request = v1::ChangeAppRequest {
                consumer: Some(target.clone()),
                allow: self.app.allowed.clone(),
                ..Default::default()
            };
            receipt = self.client.change_app(request).await?.receipt;
        }
        for names in names.chunks(PROMOTED_MAX) {
            let source = self.app.consumer.clone();
            let request = v1::PromoteAppRequest {
                source,
                target: Some(target.clone()),
                variables: names.to_vec(),
                ..Default::default()
            };
            receipt = self.client.promote_app(request).await?.receipt;
        }
        for binding in bindings {
            receipt = self.client.bind(copy_binding(binding, target)).await?.receipt;
        }
        Ok(receipt)
    }

    /// Leaves out, with a warning, the stores that the caller cannot see, or that the new environment cannot bind.
    async fn list_shared_bindings(&self) -> Result<Vec<v1::Binding>, Failure> {
        let bindings = fetch_all_pages(|page| {
            let request =
                v1::ListBindingsRequest { consumer: self.app.consumer.clone(), page: Some(page), ..Default::default() };
            async { self.client.list_bindings(request).await.map(|reply| (reply.bindings, reply.next_page)) }
        });

        let mut shared = Vec::new();
        for binding in bindings.await? {
            if binding.target_deleted || binding.store_id == self.app.store_id {
                continue;
            }
            let store = Some(self.session.store(&binding.store_id)?);
            let store = match self.client.show_store(v1::ShowStoreRequest { store }).await {
                Ok(store) => store,
                Err(error) if matches!(error.error.kind, ErrorKind::NotFound | ErrorKind::Denied) => {
                    let name = &binding.name;
                    self.session.out.warn(&format!(
                        "warning: you have no role in the store of the binding {name}, so it is left out"
                    ));
                    continue;
                }
                Err(error) => return Err(error.into()),
            };
            if store.environment.is_empty()
                || self.place.environment.as_ref().is_none_or(|own| *own == store.environment)
            {
                shared.push(binding);
            } else {
                let v1::Store { name, environment, .. } = store;
                self.session
                    .out
                    .warn(&format!("warning: {name} is in {environment}, so bind another store in its place"));
            }
        }
        Ok(shared)
    }
}

fn copy_binding(binding: v1::Binding, consumer: &v1::ConsumerRef) -> v1::BindRequest {
    let v1::Binding { account_id: account, name, store_id: store, secret_id: secret, .. } = binding;
    let target = match secret.is_empty() {
        true => Target::Store(v1::StoreRef { account, store }),
        false => Target::Secret(v1::SecretRef { account, store, secret }),
    };
    v1::BindRequest { consumer: Some(consumer.clone()), name, target: Some(target), ..Default::default() }
}
