mod clocks;
mod joining;
mod losses;
mod model;
mod replays;
mod snapshots;
mod steps;
