mod clocks;
mod losses;
mod model;
mod replays;
mod steps;
