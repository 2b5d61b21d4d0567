"""For learners in a notebook: a simulated cluster that a person controls, and graded exercises."""
