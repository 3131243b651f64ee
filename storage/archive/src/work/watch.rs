//! Shows a stage's results while it runs.

use std::collections::BTreeSet;
use std::ops::Range;
use std::pin::pin;
use std::time::Duration;

use futures_util::TryStreamExt as _;
use futures_util::future::select;
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::{Stage, Work, result_path};
use crate::error::Error;
use crate::format::json;
use crate::transfers::Downloads;

impl Work {
    /// [`Work::map`], which meanwhile passes some of the results to `show`, each once.
    pub async fn map_shown<R: DeserializeOwned>(
        &self,
        tasks: &[impl Serialize],
        span: Range<f64>,
        show: impl Fn(R),
    ) -> Result<Vec<R>, Error> {
        let stage = &self.stage(tasks).await?;
        let watch = async {
            let mut shown = BTreeSet::new();
            loop {
                // A listing takes a request for every thousand results.
                let pause = Duration::from_millis(1000 + shown.len() as u64);
                self.archive.runtime().sleep(pause).await;
                let _ = self.show_new(stage, &mut shown, &show).await;
            }
        };
        select(pin!(self.run(stage, span)), pin!(watch)).await.factor_first().0?;
        self.results(stage).try_collect().await
    }

    async fn show_new<R: DeserializeOwned>(
        &self,
        stage: &Stage,
        shown: &mut BTreeSet<u32>,
        show: impl Fn(R),
    ) -> Result<(), Error> {
        let new = &self.numbers(&format!("{}/results", stage.folder)).await? - shown;
        let mut results = Downloads::of(
            &self.archive,
            new.into_iter().map(|it| (it, result_path(&stage.folder, it), 0)),
        );
        while let Some((number, path, body)) = results.next().await? {
            show(json::decode(&path, &body?)?);
            shown.insert(number);
        }
        Ok(())
    }
}
