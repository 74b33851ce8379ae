//! From request bodies to token ids, against recordings of the engines.

mod bodies;
mod cost;
mod engines;
mod families;
mod golden;
mod hostile;
mod hub;
mod library;
mod models;
mod multimodal;
mod plain;
mod recorded;
mod vocabularies;
