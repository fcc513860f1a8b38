//! Draws medians as horizontal bars, each with a line for its range.

use millrace_load::stats::Spread;
use plotters::prelude::*;

use crate::chart::{COLOURS, Drawn};

// The layout, in pixels.
const WIDTH: u32 = 960;
const MARGIN: i32 = 20;
const NAMES: i32 = 280;
const BAR_MAX: f64 = 500.0;
const ROW: i32 = 30;

/// A bar chart on a linear scale that starts at 0.
pub(crate) struct BarChart {
    /// The title, including the unit.
    pub(crate) title: String,
    pub(crate) bars: Vec<(String, Spread)>,
}

impl BarChart {
    pub(crate) fn svg(&self) -> String {
        let mut svg = String::new();
        self.draw(&mut svg).expect("drawing into a string does not fail");
        svg
    }

    fn draw(&self, svg: &mut String) -> Drawn {
        let height = 2 * MARGIN + ROW * i32::try_from(self.bars.len() + 1)?;
        let root = SVGBackend::with_string(svg, (WIDTH, height.unsigned_abs())).into_drawing_area();
        let font = |size: i32| ("sans-serif", size).into_font().color(&BLACK);
        root.fill(&WHITE)?;
        root.draw_text(&self.title, &font(22), (MARGIN, MARGIN))?;

        let top = self.bars.iter().map(|(_, spread)| spread.max).fold(f64::MIN_POSITIVE, f64::max);
        #[expect(clippy::cast_possible_truncation, reason = "it is at most BAR_MAX")]
        let x = |value: f64| NAMES + (value.max(0.0) / top * BAR_MAX).ceil() as i32;

        let mut y = MARGIN + ROW / 2;
        for ((name, spread), colour) in self.bars.iter().zip(COLOURS.iter().cycle()) {
            y += ROW;
            root.draw_text(name, &font(16), (MARGIN, y - 5))?;
            root.draw(&Rectangle::new(
                [(NAMES, y - 10), (x(spread.median), y + 10)],
                colour.filled(),
            ))?;
            root.draw(&PathElement::new([(x(spread.min), y), (x(spread.max), y)], BLACK))?;
            root.draw_text(&spread.to_string(), &font(16), (x(spread.max) + 8, y - 5))?;
        }
        Ok(root.present()?)
    }
}
