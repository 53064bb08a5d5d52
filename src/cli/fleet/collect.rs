//! Takes a survey: reads the registry, asks the nsqds, and looks again at what differs.

use std::cell::RefCell;
use std::time::Duration;

use tokio::time::{Instant, sleep, timeout};

use super::survey::{FleetSurvey, Scope};
use super::{Fleet, REGISTRATION_DELAY, visit_each};
use crate::api::RegisteredNsqd;
use crate::error::CliError;
use crate::nsqd::client::{NsqdClient, NsqdError};

impl Fleet<'_> {
    /// Fails only if the registry's topics or nsqds cannot be read. The survey records whatever else it could not see.
    pub(crate) async fn survey(&self, scope: &Scope<'_>) -> Result<FleetSurvey, CliError> {
        self.survey_with(scope, async |nsqd, _| {
            self.connect_if_registered(nsqd).await
        })
        .await
    }

    /// Like [`survey`](Self::survey), with a function that opens the first connection to each nsqd, and can make checks of
    /// its own. It also learns whether the nsqd may have registered the surveyed topic.
    pub(crate) async fn survey_with(
        &self,
        scope: &Scope<'_>,
        connect: impl AsyncFn(&RegisteredNsqd, bool) -> Result<NsqdClient, NsqdError>,
    ) -> Result<FleetSurvey, CliError> {
        let registry = self.read_registry(scope).await?;
        let mut survey = FleetSurvey {
            is_partial: scope.is_partial,
            ..FleetSurvey::new(scope.topic)
        };
        let connect = async |nsqd: &RegisteredNsqd| {
            connect(
                nsqd,
                registry.may_concern(&nsqd.producer.address(), scope.topic),
            )
            .await
        };
        // All nsqds are asked, because the registry may not know which of them have a topic.
        self.collect_reports(&mut survey, scope.nsqds, scope.timeout, connect)
            .await;
        survey.registry = registry;

        let differences = survey.differences(|_| true);
        if differences.nsqds.is_empty() {
            return Ok(survey);
        }
        // An nsqd that is just creating or deleting a name differs for a moment, so a difference must be seen twice.
        sleep(REGISTRATION_DELAY).await;
        self.reread_registry(&mut survey.registry, scope, &differences)
            .await;
        let differing = scope
            .nsqds
            .iter()
            .filter(|nsqd| differences.nsqds.contains(&nsqd.producer.address()));
        let connect = async |nsqd: &RegisteredNsqd| self.connect_if_registered(nsqd).await;
        self.collect_reports(&mut survey, differing, scope.timeout, connect)
            .await;
        survey.first_look = Some(differences);
        Ok(survey)
    }

    /// Collects the side of the nsqds that a change reaches.
    pub(super) async fn ask_all(&self) -> Result<FleetSurvey, CliError> {
        let selection = self.nsqds_to_change().await?;
        Ok(self.ask(&selection.to_visit, None).await)
    }

    /// Collects only the side of the nsqds.
    pub(super) async fn ask(&self, nsqds: &[RegisteredNsqd], topic: Option<&str>) -> FleetSurvey {
        let mut survey = FleetSurvey::new(topic);
        let connect = async |nsqd: &RegisteredNsqd| self.connect_if_registered(nsqd).await;
        self.collect_reports(&mut survey, nsqds, None, connect)
            .await;
        survey
    }

    async fn collect_reports(
        &self,
        survey: &mut FleetSurvey,
        nsqds: impl IntoIterator<Item = &RegisteredNsqd>,
        total_timeout: Option<Duration>,
        connect: impl AsyncFn(&RegisteredNsqd) -> Result<NsqdClient, NsqdError>,
    ) {
        let (started_at, total_timeout) = (Instant::now(), total_timeout.unwrap_or(Duration::MAX));
        let topic = survey.topic.clone();
        let ask = async |nsqd: &RegisteredNsqd| {
            let too_late = || format!("the time for all nsqds, {total_timeout:?}, has run out");
            let remaining = total_timeout
                .checked_sub(started_at.elapsed())
                .ok_or_else(too_late)?;
            let examine = async {
                self.examine_with(connect(nsqd).await?, nsqd, topic.as_deref())
                    .await
            };
            let examined = timeout(remaining, examine).await.map_err(|_| too_late())?;
            // The client is dropped here, or the command would keep a connection to each nsqd.
            examined
                .map(|examined| (examined.stats, examined.doubt))
                .map_err(|error| error.to_string())
        };
        // Each report is recorded at once, so that a second look does not hold two of every nsqd.
        let survey = RefCell::new(survey);
        let visit = async |nsqd: &RegisteredNsqd| {
            let response = ask(nsqd).await;
            survey
                .borrow_mut()
                .record(nsqd.producer.address(), response);
        };
        visit_each("asking nsqds", nsqds, visit).await;
    }
}
