//! Applies callers' reports to their tickets. A load balancer may bring a report to any picker, which
//! passes it on to the one that has given the ticket.

use std::collections::BTreeMap;

use futures::future::{BoxFuture, join_all};
use proto_api::{Failure, limits, v1};

use crate::{PickHandler, PickRights, at_most, invalid};

/// A longer name of an endpoint is not passed on, which bounds the size of a message between pickers.
const ENDPOINT_BYTES_MAX: usize = 512;

impl PickHandler {
    /// If one report is invalid, none is applied.
    pub fn report(
        &self,
        request: v1::PickReportRequest,
        rights: PickRights,
    ) -> BoxFuture<'_, Result<v1::PickReportResponse, Failure>> {
        Box::pin(async move {
            at_most("reports", request.reports.len(), limits::PICK_REPORTS)?;
            for report in &request.reports {
                check_report(report)?;
            }

            let reports = request.reports;
            let mut were_open = vec![false; reports.len()];
            let mut of_other_pickers = BTreeMap::<u32, Vec<usize>>::new();
            for (position, report) in reports.iter().enumerate() {
                match self.tickets.other_picker_of(&report.ticket) {
                    Some(tag) => of_other_pickers.entry(tag).or_default().push(position),
                    None => were_open[position] = self.tickets.report(report, rights.writes),
                }
            }

            let others = self.decider.others();
            of_other_pickers.retain(|tag, _| others.has_tag(*tag));
            let passing_on = of_other_pickers.iter().map(|(tag, positions)| {
                let passed = positions
                    .iter()
                    .map(|position| bounded(&reports[*position]));
                others.report_tickets(*tag, passed.collect(), rights.writes)
            });
            let answers = join_all(passing_on).await;

            for (positions, answer) in of_other_pickers.values().zip(answers) {
                for (position, was_open) in positions.iter().zip(answer.unwrap_or_default()) {
                    were_open[*position] = was_open;
                }
            }

            let unknown = reports
                .into_iter()
                .zip(were_open)
                .filter(|(_, was_open)| !was_open);
            let unknown_tickets = unknown.map(|(report, _)| report.ticket).collect();
            Ok(v1::PickReportResponse { unknown_tickets })
        })
    }
}

fn bounded(report: &v1::PickReport) -> v1::PickReport {
    let mut report = report.clone();
    if report.endpoint.len() > ENDPOINT_BYTES_MAX {
        report.endpoint.clear();
    }
    report
}

fn check_report(report: &v1::PickReport) -> Result<(), Failure> {
    if report.event() == v1::pick_report::Event::Unspecified {
        let message = "a report has no event: first_token, done, failed or cancelled";
        return Err(invalid("reports", message));
    }

    let status = report.status;
    if status != 0 && !(400..600).contains(&status) {
        let message = format!("the status {status} is no failure: 400 to 599, or 0");
        return Err(invalid("reports", message));
    }
    Ok(())
}
