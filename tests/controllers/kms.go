package main

import (
	"context"
	"slices"
	"time"

	"k8s.io/kms/pkg/service"
)

const keyID = "test"

// plugin "encrypts" by reversing the bytes. It only has to be opaque to etcdr.
type plugin struct{}

func runPlugin(socket string) error {
	return service.NewGRPCService(socket, 10*time.Second, plugin{}).ListenAndServe()
}

func reversed(data []byte) []byte {
	result := slices.Clone(data)
	slices.Reverse(result)
	return result
}

func (plugin) Encrypt(_ context.Context, _ string, data []byte) (*service.EncryptResponse, error) {
	return &service.EncryptResponse{Ciphertext: reversed(data), KeyID: keyID}, nil
}

func (plugin) Decrypt(_ context.Context, _ string, request *service.DecryptRequest) ([]byte, error) {
	return reversed(request.Ciphertext), nil
}

func (plugin) Status(context.Context) (*service.StatusResponse, error) {
	return &service.StatusResponse{Version: "v2", Healthz: "ok", KeyID: keyID}, nil
}
