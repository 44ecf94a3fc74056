//! Neither a wrong change nor an outage or a pause bounces mail.

mod memory;
mod overdue;
mod periods;
mod sampled;
mod seeded;
mod site;
