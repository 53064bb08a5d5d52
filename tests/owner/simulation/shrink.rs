//! Shrinks a failing list of actions and its conditions while the failure stays the same.

use super::actions::{Conditions, TimedAction};
use super::failure_of;

pub fn shrink(
    mut conditions: Conditions,
    mut actions: Vec<TimedAction>,
    kind: &str,
) -> (Conditions, Vec<TimedAction>) {
    let fails = |conditions: Conditions, actions: &[TimedAction]| {
        failure_of(conditions, actions).is_some_and(|failure| failure.kind == kind)
    };
    for (has_message_loss, has_slow_links) in [(false, false), (false, true), (true, false)] {
        let simpler = Conditions {
            has_message_loss,
            has_slow_links,
            ..conditions
        };
        if fails(simpler, &actions) {
            conditions = simpler;
            break;
        }
    }
    let mut pieces = 2;
    while actions.len() >= 2 {
        let size = actions.len().div_ceil(pieces);
        let mut shorter = None;
        for from in (0..actions.len()).step_by(size) {
            let mut rest = actions.clone();
            rest.drain(from..(from + size).min(rest.len()));
            if fails(conditions, &rest) {
                shorter = Some(rest);
                break;
            }
        }
        match shorter {
            Some(rest) => {
                actions = rest;
                pieces = pieces.saturating_sub(1).max(2);
            }
            None if size == 1 => break,
            None => pieces = (pieces * 2).min(actions.len()),
        }
    }
    if actions.len() == 1 && fails(conditions, &[]) {
        actions.clear();
    }
    (conditions, actions)
}
