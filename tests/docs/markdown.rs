//! Extracts code blocks, inline code, links and anchors from a Markdown page. PURE.

use std::collections::BTreeMap;

/// The parts of a page, with their line numbers.
#[derive(Debug, Default)]
pub(crate) struct Page {
    pub(crate) blocks: Vec<(usize, Block)>,
    /// Inline code.
    pub(crate) code_spans: Vec<(usize, String)>,
    /// The targets of all links and images.
    pub(crate) links: Vec<(usize, String)>,
    /// The anchors of all headings, as GitHub makes them.
    pub(crate) anchors: Vec<(usize, String)>,
}

/// The paragraph that is being read.
#[derive(Default)]
struct Paragraph {
    first_line: usize,
    text: String,
}

/// A code block.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Block {
    language: String,
    text: String,
}

impl Block {
    /// Returns the commands that a reader enters, if this block has any.
    pub(crate) fn commands(&self) -> Option<String> {
        match self.language.as_str() {
            "sh" => Some(self.text.clone()),
            "console" => Some(transcript_commands(&self.text)),
            _ => None,
        }
    }

    pub(crate) fn text(&self) -> &str {
        &self.text
    }
}

/// Returns the commands of a terminal transcript, without their output.
fn transcript_commands(text: &str) -> String {
    let mut continues = false;
    let lines = text.lines().filter_map(|line| {
        let command = line
            .strip_prefix("$ ")
            .or_else(|| continues.then_some(line))?;
        continues = command.ends_with('\\');
        Some(format!("{command}\n"))
    });
    lines.collect()
}

impl Page {
    pub(crate) fn parse(text: &str) -> Page {
        let mut page = Page::default();
        let mut lines = (1..).zip(text.lines());
        // Code and links may continue on the next line, but not in the next paragraph.
        let mut paragraph = Paragraph::default();
        let mut anchors = BTreeMap::new();
        while let Some((number, line)) = lines.next() {
            let trimmed = line.trim();
            if let Some(language) = trimmed.strip_prefix("```") {
                page.end_paragraph(&mut paragraph);
                let indent = line.len() - line.trim_start().len();
                let block = Block {
                    language: language.into(),
                    text: read_block_text(lines.by_ref().map(|(_, line)| line), indent),
                };
                page.blocks.push((number, block));
            } else if trimmed.is_empty() {
                page.end_paragraph(&mut paragraph);
            } else {
                if paragraph.text.is_empty() {
                    paragraph.first_line = number;
                }
                if let Some(heading) = line.trim_start_matches('#').strip_prefix(' ')
                    && line.starts_with('#')
                {
                    let anchor = unique_anchor(heading_anchor(heading), &mut anchors);
                    page.anchors.push((number, anchor));
                }
                paragraph.text += line;
                paragraph.text += "\n";
            }
        }
        page.end_paragraph(&mut paragraph);
        page
    }

    /// Returns the line of the heading that has this anchor.
    pub(crate) fn line_of(&self, anchor: &str) -> Option<usize> {
        let found = self.anchors.iter().find(|(_, known)| known == anchor);
        found.map(|(line, _)| *line)
    }

    /// Records the inline code and links of a paragraph, and clears the paragraph.
    fn end_paragraph(&mut self, paragraph: &mut Paragraph) {
        let mut line = paragraph.first_line;
        for (index, part) in paragraph.text.split('`').enumerate() {
            if index % 2 == 1 {
                // Bars are escaped in tables, because they end a cell even in code.
                let code = part.replace("\\|", "|").replace('\n', " ");
                self.code_spans.push((line, code));
            } else {
                let links = part.split("](").skip(1);
                let targets = links
                    .filter_map(|rest| rest.split_once(')'))
                    .map(|(target, _)| (line, target.to_string()));
                self.links.extend(targets);
            }
            line += part.matches('\n').count();
        }
        paragraph.text.clear();
    }
}

/// The lines of a block up to its end.
fn read_block_text<'a>(lines: impl Iterator<Item = &'a str>, indent: usize) -> String {
    let lines = lines
        .take_while(|line| line.trim() != "```")
        .map(|line| format!("{}\n", line.get(indent..).unwrap_or_default()));
    lines.collect()
}

fn heading_anchor(heading: &str) -> String {
    let kept = heading
        .chars()
        .filter(|c| c.is_alphanumeric() || " -_".contains(*c));
    kept.collect::<String>().to_lowercase().replace(' ', "-")
}

/// Numbers repeated anchors.
fn unique_anchor(anchor: String, seen: &mut BTreeMap<String, usize>) -> String {
    let times = seen.entry(anchor.clone()).or_default();
    *times += 1;
    match *times {
        1 => anchor,
        times => format!("{anchor}-{}", times - 1),
    }
}

#[test]
fn code_blocks_are_parsed() {
    let page = Page::parse(
        "Text\n\n```sh\na\n  b\n```\n\n1. Item\n\n   ```console\n   $ c \\\n     d\n   e\n   ```\n\n```toml\nf\n```\n",
    );
    let blocks: Vec<_> = page
        .blocks
        .iter()
        .map(|(line, block)| (*line, block.text(), block.commands()))
        .collect();
    assert_eq!(
        blocks,
        [
            (3, "a\n  b\n", Some("a\n  b\n".into())),
            (10, "$ c \\\n  d\ne\n", Some("c \\\n  d\n".into())),
            (16, "f\n", None),
        ]
    );
}

#[test]
fn inline_code_links_and_anchors_are_parsed() {
    let page = Page::parse(
        "# It's `--a`\n\nSee [the\ntext](d.md#e) and `f\ng \\| h`.\n\n```sh\n# no [x](y)\n```\n\n## Twice\n\n## Twice\n",
    );
    let code_spans = [(1, "--a".into()), (4, "f g | h".into())];
    assert_eq!(page.code_spans, code_spans);
    assert_eq!(page.links, [(3, "d.md#e".into())]);
    let anchors = [(1, "its---a"), (11, "twice"), (13, "twice-1")];
    let anchors = anchors.map(|(line, anchor)| (line, anchor.to_string()));
    assert_eq!(page.anchors, anchors);
}
