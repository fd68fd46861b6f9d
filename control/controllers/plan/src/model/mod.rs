//! The inputs and outputs of plans, and helpers on them. This module depends on no plan.

pub mod action;
pub mod hash;
pub mod kubernetes;
pub mod message;
pub mod observed;
pub mod patch;
pub mod predicates;
pub mod reach;
