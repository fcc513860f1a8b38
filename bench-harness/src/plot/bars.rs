//! Draws medians as horizontal bars, each with a line for its range.

use millrace_load::stats::Spread;
use plotters::coord::Shift;
use plotters::prelude::*;

use crate::chart::{COLOURS, Drawn};

// The layout, in pixels.
const WIDTH: u32 = 960;
const MARGIN: i32 = 20;
const NAMES: i32 = 280;
const BAR_MAX: f64 = 500.0;
const ROW: i32 = 30;
/// The length of a name that fits in front of its bar.
const NAME_CHARACTERS_MAX: usize = 36;

/// A bar chart on a linear scale that starts at 0.
pub(crate) struct BarChart {
    /// The title, including the unit.
    pub(crate) title: String,
    pub(crate) bars: Vec<(String, Spread)>,
    /// The lines below the bars, which name the figures that have none.
    pub(crate) notes: Vec<String>,
}

/// Formats a median, with its range if the samples differ.
pub(crate) fn label(spread: Spread) -> String {
    let text = spread.to_string();
    match text.split_once(' ') {
        Some((median, _)) if spread.min >= spread.max => median.to_owned(),
        Some(_) | None => text,
    }
}

impl BarChart {
    pub(crate) fn svg(&self) -> String {
        Self::stacked_svg(std::slice::from_ref(self))
    }

    /// Draws charts below each other.
    pub(crate) fn stacked_svg(charts: &[Self]) -> String {
        let mut svg = String::new();
        let height: i32 = charts.iter().map(Self::height).sum();
        let mut rest =
            SVGBackend::with_string(&mut svg, (WIDTH, height.unsigned_abs())).into_drawing_area();
        for chart in charts {
            let (area, below) = rest.split_vertically(chart.height());
            chart.draw(&area).expect("drawing into a string does not fail");
            rest = below;
        }

        // Dropping the last area completes the document.
        drop(rest);
        svg
    }

    fn height(&self) -> i32 {
        (0..self.bars.len() + self.notes.len()).fold(2 * MARGIN + ROW, |height, _| height + ROW)
    }

    fn draw(&self, root: &DrawingArea<SVGBackend<'_>, Shift>) -> Drawn {
        let font = |size: i32| ("sans-serif", size).into_font().color(&BLACK);
        root.fill(&WHITE)?;
        root.draw_text(&self.title, &font(22), (MARGIN, MARGIN))?;

        let top = self.bars.iter().map(|(_, spread)| spread.max).fold(f64::MIN_POSITIVE, f64::max);
        #[expect(clippy::cast_possible_truncation, reason = "it is at most BAR_MAX")]
        let x = |value: f64| NAMES + (value.max(0.0) / top * BAR_MAX).ceil() as i32;

        let mut y = MARGIN + ROW / 2;
        for ((name, spread), colour) in self.bars.iter().zip(COLOURS.iter().cycle()) {
            y += ROW;
            // A remark in parentheses gets its own line, because a bar would hide it.
            match name.rfind(" (").filter(|_| name.len() > NAME_CHARACTERS_MAX) {
                Some(end) => {
                    root.draw_text(&name[..end], &font(16), (MARGIN, y - 12))?;
                    root.draw_text(name[end..].trim_start(), &font(12), (MARGIN, y + 3))?;
                }
                None => root.draw_text(name, &font(16), (MARGIN, y - 5))?,
            }
            root.draw(&Rectangle::new(
                [(NAMES, y - 10), (x(spread.median), y + 10)],
                colour.filled(),
            ))?;
            root.draw(&PathElement::new([(x(spread.min), y), (x(spread.max), y)], BLACK))?;
            root.draw_text(&label(*spread), &font(16), (x(spread.max) + 8, y - 5))?;
        }

        for note in &self.notes {
            y += ROW;
            root.draw_text(note, &font(16), (MARGIN, y - 5))?;
        }
        Ok(())
    }
}
