"""What strategies/test_hogwild.py shares with other tests."""

import numpy as np
import pytest

FEATURES = 300


@pytest.fixture
def clicks(tmp_path):
    """Samples of 12 of 300 features, whose labels depend on the features' weights, and on a pair of
    them.
    """
    rng = np.random.default_rng(0)
    weights = rng.normal(size=FEATURES)
    lines = []
    for _ in range(3000):
        features = np.sort(rng.choice(FEATURES, 12, replace=False))
        lines.append(
            f"{int(weights[features].sum() > 0)} {' '.join(f'{feature}:1' for feature in features)}"
        )
    path = tmp_path / "clicks.svm"
    path.write_text("\n".join(lines))
    return ["--data", f"svmlight:{path}", "--optimizer", "sgd"]
