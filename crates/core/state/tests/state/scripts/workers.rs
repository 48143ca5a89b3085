//! The lines of a script that change a worker.

use std::collections::BTreeMap;

use state::{
    BindingSource, CommandBody, NewBinding, NewDeployment, WorkerCode, WorkerEdit, WorkerLimitsEdit, WorkerUpload,
    record::{BindingKind, ModuleKind, OWN_SECRETS_STORE, VersionShare, WorkerModule, WorkerTarget},
};
use types::{AccountId, DeploymentId, Hash, WorkerName};

use super::{
    Args, Failure, Script,
    arguments::{upload_worker, worker_version},
};
use crate::fixture::{hash, id, sealed, secret, store};

fn split_list(args: &mut Args<'_>, key: &str) -> Option<Vec<String>> {
    args.key(key).map(|text| text.split(',').map(str::to_owned).collect())
}

impl Script {
    pub(super) fn worker_body(&mut self, name: &str, args: &mut Args<'_>) -> Result<CommandBody, Failure> {
        if name == "upload-worker" {
            return upload_worker(args);
        }

        let account = args.account()?;
        if name == "limit-workers" {
            let edit = WorkerLimitsEdit {
                version_bytes: args.number("bytes")?,
                versions: args.number("versions")?.map(|n| n as u32),
            };
            return Ok(match args.number("all")? {
                Some(bytes) => CommandBody::ChangeAccount {
                    account,
                    edits: [edit.to_edits(), vec![state::AccountEdit::ScriptBytes(bytes)]].concat(),
                },
                None => CommandBody::EditWorkerLimits { account, edit },
            });
        }

        let worker: WorkerName = args.parse()?;
        Ok(match name {
            "change-worker" => CommandBody::ChangeWorker {
                upload: Box::new(self.parse_upload(account, &worker, args)?),
                account,
                worker,
            },
            "deploy-worker" => CommandBody::DeployWorker { account, worker, deployment: parse_deployment(args)? },
            "deploy-worker-keeping-secrets" => {
                CommandBody::DeployKeepingSecrets { account, worker, deployment: parse_deployment(args)? }
            }
            "delete-worker" => CommandBody::DeleteWorker { account, worker },
            "edit-worker" => CommandBody::EditWorker {
                account,
                worker,
                tags: split_list(args, "tags"),
                routes: split_list(args, "routes"),
            },
            "configure-worker" => {
                let path_routes = split_list(args, "paths");
                let domains = split_list(args, "domains");
                let edit = WorkerEdit {
                    tags: None,
                    path_routes,
                    domains,
                    private: args.key("private").map(|word| word == "yes"),
                };
                CommandBody::ConfigureWorker { account, worker, edit }
            }
            "retire-worker-versions" => {
                let mut versions =
                    |key| split_list(args, key).iter().flatten().map(|name| worker_version(name)).collect();
                CommandBody::RetireWorkerVersions {
                    account,
                    worker,
                    retired: versions("retired"),
                    still_served: versions("standing-in"),
                }
            }
            name => return Err(format!("unknown command {name}").into()),
        })
    }

    /// Parses `VERSION [code=] [bytes=] [deploy=no] [keep=TYPE,...] [remove=NAME,...] [BINDING...]`. Without `code`, it
    /// changes only bindings. A binding is `NAME:own`, `NAME:text`, `NAME:inherit` or `NAME:STORE/SECRET`. With
    /// `times=`, each version gets an id of its own.
    fn parse_upload(
        &mut self,
        account: AccountId,
        worker: &WorkerName,
        args: &mut Args<'_>,
    ) -> Result<WorkerUpload, Failure> {
        let mut version = args.next()?;
        if self.fixture.state.worker_version(account, worker, worker_version(&version))?.is_some() {
            version = format!("n{}", self.fixture.state.worker(account, worker)?.map_or(0, |record| record.newest + 1));
            self.names.insert(worker_version(&version).to_string(), version.clone());
        }

        let bytes = args.number("bytes")?.unwrap_or(100);
        let code = args.key("code").map(|code| WorkerCode {
            main_module: "index.js".into(),
            modules: vec![WorkerModule {
                name: "index.js".into(),
                kind: ModuleKind::EsModule,
                hash: Hash::from_bytes(hash(&code)),
                bytes,
            }],
            compatibility_date: "2025-09-01".into(),
            compatibility_flags: Vec::new(),
        });

        let types = split_list(args, "keep").unwrap_or_default();
        let is_kept = |kind: &BindingKind| {
            code.is_none() || *kind == BindingKind::OwnSecret || types.iter().any(|name| name == kind.name())
        };
        let keep = BindingKind::ALL.into_iter().filter(is_kept).collect();
        let deploy = args.key("deploy").is_none().then(|| DeploymentId::from_bytes(id(&version)));
        let removed_secrets = split_list(args, "remove").unwrap_or_default();

        let mut bindings = Vec::new();
        for text in args.rest() {
            let (name, target) = text.split_once(':').ok_or("a binding is NAME:TARGET")?;
            let source = match (target, target.split_once('/')) {
                ("inherit", _) => BindingSource::Inherited,
                ("text", _) => BindingSource::Target(WorkerTarget::Text("text".into())),
                ("own", _) => {
                    let own = format!("{worker}--{name}");
                    let key = self.fixture.current_dek(account).ok_or("no data key")?;
                    let value = sealed(self.fixture.value_id(), key, 8);
                    BindingSource::Value {
                        store: store(OWN_SECRETS_STORE),
                        secret: secret(&own),
                        name: own.parse()?,
                        value,
                    }
                }
                (_, Some((store_name, secret_name))) => BindingSource::Target(WorkerTarget::Secret {
                    store: store(store_name),
                    secret: secret(secret_name),
                    name: secret_name.parse()?,
                }),
                _ => return Err("unknown target".into()),
            };
            bindings.push(NewBinding { name: name.into(), source });
        }

        let version = worker_version(&version);
        let annotations = BTreeMap::new();
        Ok(WorkerUpload {
            version,
            code,
            annotations,
            bindings,
            keep,
            removed: Vec::new(),
            removed_secrets,
            deploy,
            new_dek: None,
        })
    }

    /// Shows the bindings of the newest version, and the versions that can read secrets.
    pub(super) fn show_serving(&self, args: &mut Args<'_>) -> Result<String, Failure> {
        let state = &self.fixture.state;
        let account = args.account()?;
        let worker = args.parse()?;
        let record = state.worker(account, &worker)?.ok_or("no such worker")?;
        let (newest, version) = state.newest_worker_version(account, &worker)?.ok_or("no version")?;

        let bindings = version.content.bindings.iter().map(|binding| match binding.target.own_value() {
            Some((_, _, value)) => {
                format!("{}={}{value}", binding.name, if binding.target.is_hidden() { "hidden" } else { "own" })
            }
            None => format!("{}={}", binding.name, binding.target.kind().name()),
        });

        let serving = state.worker_serving(account, &worker, &record)?;
        let mut replaced: Vec<_> = serving
            .replaced
            .iter()
            .map(|old| format!("{}{}", old.version, if old.is_still_served { "!" } else { "" }))
            .collect();
        if replaced.len() > 6 {
            replaced.splice(2..replaced.len() - 2, [format!("({} more)", replaced.len() - 4)]);
        }

        let deployed: Vec<_> = record.deployed().map(|version| version.to_string()).collect();
        Ok(format!(
            "newest {newest}: {}\ndeployed [{}] replaced [{}] private={} routes={:?}",
            bindings.collect::<Vec<_>>().join(" "),
            deployed.join(" "),
            replaced.join(" "),
            serving.private,
            record.routes
        ))
    }
}

/// Parses `ID VERSION:BASIS_POINTS...`.
fn parse_deployment(args: &mut Args<'_>) -> Result<NewDeployment, Failure> {
    let id = DeploymentId::from_bytes(id(&args.next()?));
    let share = |text: &String| -> Result<VersionShare, Failure> {
        let (version, basis_points) = text.split_once(':').ok_or("a share is VERSION:BASIS_POINTS")?;
        Ok(VersionShare { version: worker_version(version), basis_points: basis_points.parse()? })
    };
    Ok(NewDeployment { id, message: String::new(), shares: args.rest().iter().map(share).collect::<Result<_, _>>()? })
}
