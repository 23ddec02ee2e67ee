package postbox

// This file reads and hashes an idempotent request, whose body earlier middleware may have read already.

import (
	"bytes"
	"cmp"
	"crypto/sha256"
	"encoding/base64"
	"errors"
	"fmt"
	"io"
	"maps"
	"mime/multipart"
	"net/http"
	"net/url"
	"slices"
	"strings"
)

const bodyHint = "; hint: run Idempotent first, or restore r.Body and r.ContentLength"

var (
	errBodyTooLarge = errors.New("the request body exceeds 2 MiB")
	errBodyConsumed = errors.New("earlier middleware has consumed the request body" + bodyHint)

	errBodyShort   = errors.New("the request is refused, because its body is shorter than its Content-Length" + bodyHint)
	errBodyUnknown = errors.New("the request is refused, because its body of unknown length is empty, " +
		"and may have been consumed" + bodyHint + ", or have the client send Content-Length")
)

// readRequest returns what is left of the body, and a hash that covers all of its content.
func readRequest(r *http.Request) (body []byte, hash string, err error) {
	body, err = io.ReadAll(io.LimitReader(cmp.Or(r.Body, io.ReadCloser(http.NoBody)), bodyBytesMax+1))
	switch {
	case len(body) > bodyBytesMax || errors.As(err, new(*http.MaxBytesError)):
		return nil, "", errBodyTooLarge
	case err != nil && !errors.Is(err, http.ErrBodyReadAfterClose):
		return nil, "", err
	case isWhole(r, body):
		return body, requestHash(r, body), nil
	case hasForm(r):
		form, err := encodeForm(r)
		return body, requestHash(r, append(form, body...)), err
	case r.ContentLength < 0:
		return nil, "", errBodyUnknown
	case len(bytes.TrimSpace(body)) > 0: // middleware may have replaced it, such as by its plain text
		return nil, "", errBodyShort
	default:
		return nil, "", errBodyConsumed
	}
}

func isWhole(r *http.Request, body []byte) bool {
	// Decompression changes the length. A JSON decoder can leave the final line break.
	isLengthUnknown := r.ContentLength < 0 || r.ContentLength > 0 && r.Header.Get("Content-Encoding") != ""
	if isLengthUnknown {
		return len(bytes.TrimSpace(body)) > 0 && !hasForm(r)
	}
	return int64(len(body)) >= r.ContentLength
}

func hasForm(r *http.Request) bool {
	return len(r.PostForm) > 0 || r.MultipartForm != nil && len(r.MultipartForm.File) > 0
}

// encodeForm stands in for a body that net/http has parsed. Receipts keep its hash, so the format must never change.
func encodeForm(r *http.Request) ([]byte, error) {
	form := []byte(r.PostForm.Encode())
	if r.MultipartForm == nil {
		return form, nil
	}

	for _, field := range slices.Sorted(maps.Keys(r.MultipartForm.File)) {
		for _, file := range r.MultipartForm.File[field] {
			digest, err := fileDigest(file)
			if err != nil {
				return nil, err
			}
			form = fmt.Appendf(form, "\n%x %x %x %x", field, file.Filename, file.Header.Get("Content-Type"), digest)
		}
	}
	return form, nil
}

func fileDigest(header *multipart.FileHeader) ([]byte, error) {
	file, err := header.Open()
	if err != nil {
		return nil, err
	}
	defer file.Close()

	hash := sha256.New()
	_, err = io.Copy(hash, file)
	return hash.Sum(nil), err
}

// requestHash is the same in all of postbox's libraries. It reads the target as the client sent it, because
// http.StripPrefix removes what may be the only difference between two requests.
func requestHash(r *http.Request, body []byte) string {
	target := r.RequestURI
	if !strings.HasPrefix(target, "/") {
		whole, _ := url.ParseRequestURI(target) // nil for a request that no server has read
		target = cmp.Or(whole, r.URL).RequestURI()
	}
	hash := sha256.New()
	hash.Write([]byte(r.Method + " " + target + "\n"))
	hash.Write(body)
	return base64.StdEncoding.EncodeToString(hash.Sum(nil))
}
