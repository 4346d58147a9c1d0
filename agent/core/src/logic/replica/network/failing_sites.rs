//! Shows a problem in the status for each *failing site*: a public HTTP service that fails nearly
//! all its requests. Each node measures this for the requests that it proxies, and reports it.
//!
//! These problems only inform people. They change no service's condition, so nothing is restarted,
//! rolled back or blocked because of them.

use crate::logic::{replica::Replica, state::Revisions};
use disco_model::{
    network::ingress::FailingSite, problem::Problem, services::service_record::ServiceRecord,
    trouble::NodeTrouble,
};
use std::collections::BTreeMap;

impl Replica {
    /// Returns a problem for each public service that fails nearly all its requests, with the
    /// highest percentage of failures that any node reports. Sleeping services are left out.
    pub(super) fn failing_site_problems(&self) -> Vec<Problem> {
        let reports = self.failing_site_reports();
        if reports.is_empty() {
            return Vec::new();
        }

        // A node learns of a deploy a moment after the leader. Skip its outdated reports, so that
        // the status is clean as soon as the deploy has finished. Each report has the revision of
        // the service's project, which changes with each deploy.
        let revisions = Revisions::new(&self.state);
        let mut percents = BTreeMap::new();
        for site in reports {
            let Some(service) = self.state.services.get(&site.service) else { continue };
            if revisions.of(service) == Some(site.revision) && !self.is_asleep(service) {
                let highest = percents.entry(&site.service).or_insert(0);
                *highest = site.percent.max(*highest);
            }
        }

        let problem = |(service, percent): (&String, u8)| Problem::RequestsFail {
            service: service.clone(),
            percent: percent.into(),
        };
        percents.into_iter().map(problem).collect()
    }

    /// Returns all nodes' reports of failing sites.
    fn failing_site_reports(&self) -> Vec<&FailingSite> {
        self.troubles()
            .flat_map(|(_node, troubles)| troubles)
            .filter_map(|trouble| match trouble {
                NodeTrouble::FailingSite(site) => Some(site),
                _ => None,
            })
            .collect()
    }

    fn is_asleep(&self, service: &ServiceRecord) -> bool {
        let spec = service.spec();
        let mut tasks = self.state.tasks_of(&service.name).filter(|task| task.should_run);
        spec.sleep_ms.is_some() && tasks.all(|task| task.last_report.is_asleep(spec))
    }
}
