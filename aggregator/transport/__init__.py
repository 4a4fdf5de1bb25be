"""How the aggregator reaches devices (`mqtt`) and other aggregators (`leaves`), and the keys that protect both."""
