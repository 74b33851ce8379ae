//! The program `loadtest-engine-sim`, by itself and behind the Python client.

mod process;
mod python_client;
