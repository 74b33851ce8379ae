//! What happens to the engines of both fleets: one crashes, another is drained, and both return.

use std::time::Duration;

use anyhow::Result;
use router_admin::PoolAdmin;
use services_overview::RoundRobinComparison;
use simulator::{EngineCoreState, Faults};
use tokio::time::sleep;

use super::fleets::{ComparedEngineFleets, engine_name};

/// The indexes of `engine-2` and `engine-5`.
const CRASHING: usize = 1;
const DRAINED: usize = 4;

/// Each incident, after a pause of so many seconds.
const SCRIPT: [(u64, Incident); 4] = [
    (20, Incident::Crash),
    (10, Incident::Drain),
    (10, Incident::Restart),
    (20, Incident::EndOfDrain),
];

/// The pause before the script begins again.
const CALM: Duration = Duration::from_secs(60);

#[derive(Clone, Copy)]
enum Incident {
    Crash,
    Restart,
    Drain,
    EndOfDrain,
}

/// Never returns.
#[expect(clippy::print_stdout, reason = "incidents are this command's output")]
pub(super) async fn repeat(
    fleets: &ComparedEngineFleets,
    pool: &PoolAdmin,
    comparison: &RoundRobinComparison,
) {
    loop {
        for (letter, (pause_s, incident)) in ('A'..).zip(SCRIPT) {
            sleep(Duration::from_secs(pause_s)).await;

            let name = engine_name(incident.engine());
            match incident.apply(fleets, pool).await {
                Ok(()) => {
                    let text = format!("{name} {}", incident.description());
                    println!("Simulated: {text}");
                    comparison.add_incident(letter, text);
                }
                // The user may have changed the pool.
                Err(error) => println!("Skipped an incident of {name}: {error:#}"),
            }
        }
        sleep(CALM).await;
    }
}

impl Incident {
    fn engine(self) -> usize {
        match self {
            Self::Crash | Self::Restart => CRASHING,
            Self::Drain | Self::EndOfDrain => DRAINED,
        }
    }

    fn description(self) -> &'static str {
        match self {
            Self::Crash => "crashed",
            Self::Restart => "restarted with an empty cache",
            Self::Drain => "was drained",
            Self::EndOfDrain => "was added back",
        }
    }

    /// The gateway is told of a drain, as by `kvatlas pool`. It has to notice a crash by itself.
    async fn apply(self, fleets: &ComparedEngineFleets, pool: &PoolAdmin) -> Result<()> {
        let index = self.engine();
        match self {
            Self::Crash => {
                for engine in fleets.both(index) {
                    engine.set_faults(Faults {
                        core: EngineCoreState::Dead,
                        ..Faults::default()
                    });
                }
            }
            Self::Restart => {
                for engine in fleets.both(index) {
                    engine.restart().await?;
                }
            }
            Self::Drain => {
                pool.drain(&engine_name(index), false).await?;
            }
            Self::EndOfDrain => {
                pool.add(&engine_name(index)).await?;
            }
        }

        fleets.skip_in_round_robin(index, matches!(self, Self::Crash | Self::Drain));
        Ok(())
    }
}
