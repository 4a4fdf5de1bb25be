"""DINOv2 in PyTorch, computed directly from a checkpoint's tensors. It shares no code with our import and export."""

from collections.abc import Mapping

import torch
from torch import Tensor, nn
from torch.nn import functional

from bitfleet.export.foreign.preprocess import IMAGENET


class Dinov2(nn.Module):
    """Maps uint8 pictures [1, 3, pixels, pixels] to their class token and the mean of their patches."""

    def __init__(self, tensors: Mapping[str, Tensor], pixels: int) -> None:
        super().__init__()
        self._tensors = tensors
        positions = tensors["embeddings.position_embeddings"]
        self._channels = positions.shape[-1]
        grid = positions[:, 1:].transpose(1, 2).reshape(1, -1, 37, 37)
        resized = functional.interpolate(grid, pixels // 14, mode="bicubic").flatten(2).transpose(1, 2)
        self._positions = torch.cat([positions[:, :1], resized], 1)
        self._mean, self._deviation = 255 * torch.tensor(IMAGENET).view(2, 3, 1, 1)

    def forward(self, pictures: Tensor) -> tuple[Tensor, Tensor]:
        x = (pictures.float() - self._mean) / self._deviation
        x = functional.conv2d(x, *self._layer("embeddings.patch_embeddings.projection"), stride=14)
        x = torch.cat([self._tensors["embeddings.cls_token"], x.flatten(2).transpose(1, 2)], 1) + self._positions
        for block in (f"encoder.layer.{number}" for number in range(12)):
            attended = self._attend(f"{block}.attention", self._normalise(f"{block}.norm1", x))
            x = x + attended * self._tensors[f"{block}.layer_scale1.lambda1"]
            expanded = functional.gelu(self._linear(f"{block}.mlp.fc1", self._normalise(f"{block}.norm2", x)))
            x = x + self._linear(f"{block}.mlp.fc2", expanded) * self._tensors[f"{block}.layer_scale2.lambda1"]
        x = self._normalise("layernorm", x)
        return x[:, 0], x[:, 1:].mean(1)

    def _attend(self, name: str, x: Tensor) -> Tensor:
        parts = (self._linear(f"{name}.attention.{part}", x) for part in ("query", "key", "value"))
        query, key, value = (part.reshape(1, -1, self._channels // 64, 64).transpose(1, 2) for part in parts)
        mixed = functional.scaled_dot_product_attention(query, key, value)
        return self._linear(f"{name}.output.dense", mixed.transpose(1, 2).flatten(2))

    def _linear(self, name: str, x: Tensor) -> Tensor:
        return functional.linear(x, *self._layer(name))

    def _normalise(self, name: str, x: Tensor) -> Tensor:
        return functional.layer_norm(x, (self._channels,), *self._layer(name), eps=1e-6)

    def _layer(self, name: str) -> tuple[Tensor, Tensor]:
        return self._tensors[f"{name}.weight"], self._tensors[f"{name}.bias"]
