//! Creates what teams have: apps, each with its own store, a binding to one shared store, and a token.

use std::sync::Arc;

use anyhow::{Context, Result};
use indicatif::ProgressBar;
use wire::v1;

use super::Records;

const SHARED: &str = "shared";

#[derive(Clone)]
pub struct Apps {
    /// The store that every app reads.
    pub shared: Records,
    own: Arc<[Records]>,
}

impl Apps {
    /// The number of secrets in the shared store, and in the store of each app.
    pub const SECRETS: u32 = 32;

    /// Adds `apps` apps to the account of `records`.
    pub async fn create(records: &Records, apps: u32) -> Result<Self> {
        let hidden = ProgressBar::hidden();
        records.make_room(Self::SECRETS * (apps + 2), Some(apps + 2)).await?;

        let shared = Records { prefix: "SHARED", ..records.in_store(SHARED) };
        shared.create_store().await?;
        shared.fill(Self::SECRETS, &hidden).await?;

        let create = |records: Records, number| async move {
            let own = records.in_app(number);
            own.create_app(number).await?;
            own.fill(Self::SECRETS, &ProgressBar::hidden()).await
        };
        records.run_for_each(apps, &hidden, create).await?;
        Ok(Self { shared, own: (0..apps).map(|number| records.in_app(number)).collect() })
    }

    pub fn count(&self) -> u32 {
        self.own.len() as u32
    }

    /// Returns the store of the app that belongs to a writer.
    pub fn store_of(&self, writer: u32) -> &Records {
        &self.own[writer as usize]
    }
}

impl Records {
    /// Creates the app that owns this store.
    async fn create_app(&self, number: u32) -> Result<()> {
        let consumer = || Some(self.app());
        let request = v1::CreateAppWithValuesRequest {
            consumer: consumer(),
            project: format!("project-{}", number / 2),
            ..Default::default()
        };
        self.operator.create_app_with_values(request).await.context("cannot create an app")?;

        let target = Some(v1::bind_request::Target::Store(self.in_store(SHARED).store_ref()));
        let request = v1::BindRequest { consumer: consumer(), name: SHARED.into(), target, ..Default::default() };
        self.operator.bind(request).await.context("cannot bind the shared store")?;

        let request = v1::CreateConsumerTokenRequest { consumer: consumer(), ..Default::default() };
        self.operator.create_consumer_token(request).await.map(drop).context("cannot create an app's token")
    }
}
