//! Finds cycles in a graph.

use std::collections::{BTreeMap, BTreeSet};

/// The successors of each node.
pub type Graph = BTreeMap<String, BTreeSet<String>>;

/// Returns cycles, each ending with its first node. Removing their last edges makes the graph
/// acyclic.
pub fn find_cycles(mut graph: Graph) -> Vec<Vec<String>> {
    let mut found = Vec::new();
    while let Some(cycle) = find_cycle(&graph) {
        if let [.., from, to] = cycle.as_slice() {
            graph.entry(from.clone()).or_default().remove(to);
        }
        found.push(cycle);
    }
    found
}

fn find_cycle(graph: &Graph) -> Option<Vec<String>> {
    let mut visited = BTreeSet::new();
    let mut nodes = graph.keys();
    nodes.find_map(|node| search(graph, node, &mut Vec::new(), &mut visited))
}

fn search(
    graph: &Graph,
    node: &str,
    stack: &mut Vec<String>,
    visited: &mut BTreeSet<String>,
) -> Option<Vec<String>> {
    if let Some(start) = stack.iter().position(|before| before == node) {
        let mut found = stack.split_off(start);
        found.push(node.to_string());
        return Some(found);
    }
    if !visited.contains(node) {
        stack.push(node.to_string());
        for next in graph.get(node).into_iter().flatten() {
            if let Some(found) = search(graph, next, stack, visited) {
                return Some(found);
            }
        }
        stack.pop();
        visited.insert(node.to_string());
    }
    None
}

#[test]
fn cycles_are_found() {
    let graph = |edges: &[(&str, &str)]| {
        let mut graph = Graph::new();
        for (from, to) in edges {
            graph
                .entry((*from).into())
                .or_default()
                .insert((*to).into());
        }
        graph
    };
    let none: [Vec<String>; 0] = [];
    assert_eq!(
        find_cycles(graph(&[("a", "b"), ("a", "c"), ("b", "c")])),
        none
    );
    let found = find_cycles(graph(&[
        ("a", "b"),
        ("b", "c"),
        ("c", "d"),
        ("d", "b"),
        ("c", "c"),
    ]));
    assert_eq!(found, [&["c", "c"][..], &["b", "c", "d", "b"]]);
}
