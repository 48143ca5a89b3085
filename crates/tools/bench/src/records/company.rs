//! Creates apps in several environments, and a team whose roles name a project.

use anyhow::{Context, Result, ensure};
use client::{Client, Token};
use indicatif::ProgressBar;
use wire::v1;

use super::{Records, random_bytes};

/// The team's project has every seventh app. No usual number of environments is a multiple of that.
const PROJECTS: u32 = 7;

pub(crate) struct Company {
    pub(crate) records: Records,
    team: Client,
    apps: u32,
}

impl Company {
    /// Adds the environments and the apps to the account of `records`, and admits `edge` to all environments.
    pub(crate) async fn create(
        records: &Records,
        environments: u32,
        apps: u32,
        edge: &str,
        bar: &ProgressBar,
    ) -> Result<Self> {
        records.make_room(apps + 1, Some(apps + 1)).await?;
        let account = || records.account.to_string();
        for number in 0..environments {
            let request = v1::SetEnvironmentRequest {
                account: account(),
                name: format!("env-{number}"),
                add_edges: vec![edge.to_owned()],
                ..Default::default()
            };
            records.operator.set_environment(request).await.context("cannot create an environment")?;
        }

        let create = |records: Records, number| async move {
            let own = records.in_app(number);
            let value = random_bytes(own.value_bytes as usize);
            let request = v1::CreateAppWithValuesRequest {
                consumer: Some(own.app()),
                project: format!("project-{}", number % PROJECTS),
                environment: format!("env-{}", number % environments),
                secrets: vec![v1::NewSecret { name: own.name(0), value, ..Default::default() }],
                ..Default::default()
            };
            own.operator.create_app_with_values(request).await.map(drop).context("cannot create an app")
        };
        records.run_for_each(apps, bar, create).await?;

        let grants = Vec::from(["admin", "deployer"].map(|role| v1::TokenGrant {
            role: role.into(),
            account: account(),
            project: "project-0".into(),
            ..Default::default()
        }));
        let request = v1::CreateTokenRequest { name: "team".into(), grants, ..Default::default() };
        let token = records.operator.create_token(request).await.context("cannot create the team's token")?.token;
        Ok(Self { records: records.clone(), team: records.operator.token(Token::new(token)?), apps })
    }

    /// Adds a protected environment, so that each write is checked against it.
    pub(crate) async fn protect_another_environment(&self) -> Result<()> {
        let operator = &self.records.operator;
        let account = self.records.account.to_string();
        let approvers = Vec::from(["ana", "ben"].map(str::to_owned));
        for name in approvers.clone() {
            let member = Some(v1::MemberRef { account: account.clone(), name });
            operator.create_member(v1::CreateMemberRequest { member, ..Default::default() }).await?;
        }

        let name = "protected".to_owned();
        let request = v1::SetEnvironmentRequest { account: account.clone(), name: name.clone(), ..Default::default() };
        operator.set_environment(request).await?;
        operator
            .protect_environment(v1::ProtectEnvironmentRequest { account, name, approvers, ..Default::default() })
            .await?;
        Ok(())
    }

    /// Writes a new value to one of the team's apps.
    pub(crate) async fn write(&self, turn: u32) -> Result<()> {
        self.own_app(turn).set_through(&self.team, 0).await.map(drop)
    }

    /// Asks what the team may do with one of its apps.
    pub(crate) async fn check(&self, turn: u32) -> Result<()> {
        let v1::StoreRef { account, store } = self.own_app(turn).store_ref();
        let reply = self.team.list_allowed(v1::ListAllowedRequest { account, store }).await?;
        ensure!(reply != v1::ListAllowedReply::default(), "the team may do nothing");
        Ok(())
    }

    /// Returns the lookup request for the secret of any app.
    pub(crate) fn request(&self, turn: u32) -> v1::GetRequest {
        let own = self.records.in_app(turn % self.apps);
        v1::GetRequest { consumer: Some(own.app()), wanted: Some(own.wanted(0)), freshness: None }
    }

    fn own_app(&self, turn: u32) -> Records {
        self.records.in_app(turn % self.apps.div_ceil(PROJECTS) * PROJECTS)
    }
}
