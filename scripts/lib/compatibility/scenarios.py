"""Everyday commands on awkward but ordinary input. After a change here, record the last release again.

In the tests, `learn` takes two processor seconds, and most other commands a fifth of a second.
"""

from typing import Final

from compatibility.steps import Copy, Edit, Move, Run, Scenario, UpgradeFleet, Write, picture, pictures

MODEL: Final = Copy("model.onnx", "model.onnx")
"""Knows cat, fox and nobody, and is over 90 % sure of each of their pictures."""
NETWORK: Final = Copy("network", "network")
NOISE: Final = "probe/9-noise.png"
"""Resembles no class."""
ONE_RUNG: Final = "--rung W8A8 --flips none --json"
BRIEFLY: Final = "--meter none --seconds 0.02 --windows 2 --believe"

LEARNING: Final = {
    "untidy class folders, learned twice": Scenario(
        NETWORK,
        *pictures("cat", "pictures/big_cat"),
        *pictures("cat", "pictures/big cat", range(6, 8)),
        *pictures("fox", "pictures/Füchse/2026-05-01"),
        *pictures("nobody", "pictures/unlabelled"),
        Write("pictures/Füchse/broken.jpg", "not a picture"),
        Write("pictures/Füchse/empty.png", ""),
        Write("pictures/videos/clip.mp4", "not a picture"),
        Run(f"learn pictures --start network --report report.html {ONE_RUNG}"),
        *pictures("nobody", "pictures/nobody", range(6, 12)),
        Run(f"learn pictures --start network {ONE_RUNG}"),
    ),
    "cards in the folders of known classes": Scenario(
        MODEL,
        *pictures("cat", "pictures/cat/DCIM/Camera"),
        *pictures("fox", "pictures/fox/DCIM/100MEDIA"),
        *pictures("nobody", "pictures/nobody"),
        Run("evaluate pictures --json"),
        Run(f"learn pictures --start model.onnx --out next.onnx {ONE_RUNG}"),
    ),
    "cards beside new classes": Scenario(
        NETWORK,
        *pictures("cat", "pictures/cat"),
        *pictures("nobody", "pictures/nobody"),
        *pictures("fox", "pictures/fox/DCIM/100MEDIA"),
        *pictures("fox", "pictures/DCIM", range(6, 12)),
        Run(f"learn pictures --start network {ONE_RUNG}"),
    ),
    "a class that is named like a camera's folder": Scenario(
        NETWORK,
        *pictures("cat", "notes/20_EURO"),
        *pictures("fox", "notes/50_EURO"),
        *pictures("nobody", "notes/100_EURO"),
        Run(f"learn notes --start network {ONE_RUNG}"),
        Run("evaluate notes --json"),
    ),
    "train and test": Scenario(
        MODEL,
        Copy("learned-pictures", "pictures"),
        Move("pictures/test/fox/2-50.png", "pictures/test/cat/Füchsin.png"),
        Run("evaluate pictures --report report.html --json"),
        Run(f"learn pictures --start model.onnx --out next.onnx --all-rungs {ONE_RUNG}"),
    ),
    "a table of labels": Scenario(
        MODEL,
        *pictures("cat", "survey/photos", range(2)),
        *pictures("fox", "survey/photos", range(2)),
        Write("survey/labels.csv", "file;species\ncat0.png;cat\ncat1;cat\nphotos/fox0.png;fox\nlost.png;fox\n"),
        Run("evaluate survey --csv results.csv --json"),
        Run("evaluate survey/labels.csv#species --json"),
    ),
    "picking the only picture without a label": Scenario(
        MODEL,
        *pictures("cat", "pictures/cat/DCIM/100MEDIA"),
        *pictures("nobody", "pictures/nobody"),
        picture("fox", 0, "pictures/unlabelled/2026-05-01/Füchsin.png"),
        Write("pictures/unlabelled/broken.jpg", "not a picture"),
        Run("pick pictures --count 3 --json"),
        picture("fox", 1, "card/DCIM/100MEDIA/IMAG0001.png"),
        Run("pick card --json"),
    ),
}

TABLES: Final = {
    "awkward names and broken files": Scenario(
        MODEL,
        picture("cat", 0, "card/-1.png"),
        picture("cat", 1, "card/a, b.PNG"),
        Copy(NOISE, "card/noise.png"),
        Write("card/.hidden.png", ""),
        Write("card/clip.mp4", "not a picture"),
        Run("classify card --csv good.csv --top 2 --json"),
        Write("card/broken.jpg", "not a picture"),
        Write("card/empty.png", ""),
        Run("classify card --csv all.csv --json"),
    ),
    "umlauts in tables": Scenario(
        MODEL,
        picture("cat", 0, "pictures/cat/Küche.png"),
        picture("fox", 0, "pictures/fox/fox.png"),
        Run("classify pictures --csv classified.csv --json"),
        Run("evaluate pictures --csv evaluated.csv"),
    ),
    "a table written twice": Scenario(
        MODEL,
        picture("cat", 0, "pictures/cat/a.png"),
        Run("classify pictures --csv monday.csv"),
        Run("evaluate pictures --csv tested.csv"),
        picture("fox", 0, "pictures/fox/b.png"),
        Run("classify pictures --csv monday.csv"),
        Run("evaluate pictures --csv tested.csv"),
    ),
}

SORTING: Final = {
    "sorting a card twice": Scenario(
        MODEL,
        picture("cat", 0, "card/DCIM/100MEDIA/IMAG0001.png"),
        picture("cat", 1, "card/DCIM/101MEDIA/IMAG0001.png"),
        picture("fox", 0, "card/DCIM/Camera/Füchsin.png"),
        Run("classify card --sort sorted --heat-maps heat --json"),
        Move("sorted/fox/**/Füchsin.png", "sorted/nobody/Füchsin.png"),
        picture("nobody", 0, "card/DCIM/101MEDIA/IMAG0002.png"),
        Run("classify card --sort sorted --link"),
    ),
    "sorting dated folders": Scenario(
        MODEL,
        picture("cat", 0, "photos/2026-05-01/a.png"),
        picture("fox", 0, "photos/2026/05/02/b.png"),
        Run("classify photos --sort sorted"),
    ),
    "sorting stations, and setting pictures aside": Scenario(
        MODEL,
        picture("cat", 0, "survey/Süd/DCIM/100MEDIA/a.png"),
        Copy(NOISE, "survey/noise.png"),
        Run("classify survey --sort sorted"),
        picture("fox", 0, "b.png"),
        Run("classify b.png --sort sorted --min-confidence 1"),
    ),
    "sorting copies into train and test, and deleting one": Scenario(
        MODEL,
        picture("cat", 0, "sorted/train/cat/old.png"),
        picture("cat", 1, "sorted/test/cat/held-out.png"),
        picture("fox", 0, "card/a.png"),
        picture("fox", 0, "card/copy of a.png"),
        Run("classify card --sort sorted"),
        Move("sorted/**/a.png", "bin/a.png"),
        Run("classify card --sort sorted"),
    ),
}

UPDATES: Final = {
    "a corrected folder after an update": Scenario(
        picture("cat", 2, "cards/north/2026-05-02/next.png"),
        picture("fox", 2, "cards/south/IMAG0001.png"),
        Run("classify cards --sort sorted --csv sorted.csv"),
        Run("evaluate sorted --json"),
        before_update=(
            MODEL,
            picture("cat", 0, "cards/north/2026-05-01/right.png"),
            picture("cat", 1, "cards/north/2026-05-01/wrong.png"),
            picture("fox", 0, "cards/north/IMAG0001.png"),
            picture("fox", 1, "cards/north/not-a-fox.png"),
            Copy(NOISE, "cards/north/noise.png"),
            Run("classify cards --sort sorted"),
            Move("sorted/cat/**/wrong.png", "sorted/nobody/wrong.png"),
            Move("sorted/fox/**/not-a-fox.png", "sorted/unlabelled/unknown/not-a-fox.png"),
        ),
    ),
    "tables after an update": Scenario(
        picture("fox", 0, "card/b.png"),
        Run("classify card --csv untouched.csv"),
        Run("classify card --csv edited.csv"),
        before_update=(
            MODEL,
            picture("cat", 0, "card/a.png"),
            Run("classify card --csv untouched.csv"),
            Run("classify card --csv edited.csv"),
            Edit("edited.csv", ",cat,", ",lynx,"),
        ),
    ),
    "a model after an update": Scenario(
        Run("evaluate pictures --model own.onnx --json"),
        Run(f"learn pictures --start own.onnx --out next.onnx {ONE_RUNG}"),
        before_update=(
            MODEL,
            *pictures("cat", "pictures/Kätzchen"),
            *pictures("fox", "pictures/fox"),
            Run(f"learn pictures --start model.onnx --out own.onnx {ONE_RUNG}"),
        ),
    ),
}

DEPLOYING: Final = {
    "exporting": Scenario(
        Copy("fleet/bitfleet.db", ".fleet/bitfleet.db"),
        Copy("fleet/blobs", ".fleet/blobs"),
        Copy("fleet/fleet-id", ".fleet/fleet-id"),
        UpgradeFleet(".fleet"),
        Run("export --state .fleet --json"),
        Run("export --state .fleet --device kitchen --out own --json"),
        Run("export --state .fleet --rung W8A8 --out Tür.onnx --json"),
        Run("export --state .fleet --device attic"),
        MODEL,
        Run("export model.onnx --target openvino --out openvino --json"),
    ),
    "measuring": Scenario(
        MODEL,
        Run(f"measure model.onnx {BRIEFLY} --json"),
        Run(f"measure model.onnx {BRIEFLY} --json=first.json"),
        Run("measure --compare first.json first.json --json"),
    ),
}

MISTAKES: Final = {
    "wrong arguments": Scenario(
        MODEL,
        Write("broken.onnx", "not a model"),
        Write("empty/.keep", ""),
        *pictures("cat", "pictures/cat"),
        Run("learn missing --start model.onnx"),
        Run("learn pictures --start model.onnx"),
        Run("learn pictures --minutes soon"),
        Run("classify missing"),
        Run("classify empty --csv results.csv"),
        Run("classify pictures --model broken.onnx"),
        Run("classify pictures --sort sorted --min-confidence 60"),
        Run("classify pictures --colour"),
        Run("pick empty"),
        Run("pick pictures --count 0"),
        Run("evaluate empty"),
        Run("evaluate pictures --model missing.onnx"),
        Run("export --state empty"),
        Run("export model.onnx --target toaster"),
        Run("measure broken.onnx --meter none"),
    ),
}

SCENARIOS: Final = LEARNING | TABLES | SORTING | UPDATES | DEPLOYING | MISTAKES
