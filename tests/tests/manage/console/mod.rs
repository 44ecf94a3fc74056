//! The console and the verdict "Mail is flowing", on real nodes with the starter policy.

mod commands;
mod flow;
mod office;
mod rights;
mod selections;
mod tasks;
